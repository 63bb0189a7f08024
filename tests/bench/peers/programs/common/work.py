"""The functions that every engine runs as steps."""

# `threading` would add its import time to every step that is a new process.
import _thread
import os
import time
import zlib

FLOATS_PER_MB = 125_000
FILE_BYTES = 10_000
SLOW_CALL_S = 2
CALLS_IN_FLIGHT = 200
BATCH_BYTES = 2_000_000


def add(x):
    return x + 1


def timed_numbers(n):
    for x in range(n):
        yield {"x": x, "yielded_at": time.monotonic()}


def add_timed(item):
    return {**item, "x": item["x"] + 1, "done_at": time.monotonic()}


async def add_slowly(x):
    """Stands for a request to a server. Also returns the process, and its peak memory in kB."""
    import asyncio
    import resource

    await asyncio.sleep(SLOW_CALL_S)
    return [x + 1, os.getpid(), resource.getrusage(resource.RUSAGE_SELF).ru_maxrss]


def burn(seconds):
    """Uses a CPU without holding the GIL, as native code does."""
    end = time.thread_time() + seconds
    block = bytes(200_000)
    while time.thread_time() < end:
        zlib.crc32(block)


class Model:
    """Takes 1 s to load and 10 ms to apply. Its id reveals how often a model was loaded."""

    def __init__(self):
        burn(1)
        self.id = os.urandom(4).hex()

    def apply(self, x):
        burn(0.01)
        return [2 * x, self.id]


def decode(x):
    """Makes a batch of 2 MB in 50 ms."""
    started_at = time.monotonic()
    burn(0.05)
    return {"x": x, "decoded_from": started_at, "pixels": os.urandom(BATCH_BYTES)}


class GpuModel:
    """Takes 1 s to load. It then waits 100 ms for each batch, as if for a GPU."""

    def __init__(self):
        burn(1)

    def __call__(self, batch):
        assert len(batch["pixels"]) == BATCH_BYTES
        started_at = time.monotonic()
        time.sleep(0.1)
        times = {"busy_from": started_at, "busy_until": time.monotonic()}
        return {"x": batch["x"], "decoded_from": batch["decoded_from"], **times}


_model = None
_model_lock = _thread.allocate_lock()


def predict(x):
    """Applies the model, which each process loads on first use."""
    global _model
    with _model_lock:
        if _model is None:
            _model = Model()
    return _model.apply(x)


def predict_all(xs):
    return [predict(x) for x in xs]


def make_array(n):
    """Returns an array of `n` MB."""
    import numpy

    return numpy.arange(n * FLOATS_PER_MB, dtype="float64")


def sum_array(array):
    return int(array.sum())


def save_array(n):
    import numpy

    numpy.save("array.npy", make_array(n))


def sum_saved_array():
    import numpy

    return sum_array(numpy.load("array.npy", mmap_mode="r"))


def write_files(n):
    """Writes `n` files that start with their own number, and returns the numbers."""
    os.makedirs("data", exist_ok=True)
    for x in range(n):
        with open(f"data/{x}", "wb") as file:
            file.write(b"%10d" % x + os.urandom(FILE_BYTES - 10))
    return list(range(n))


def read_path(path):
    with open(path, "rb") as file:
        content = file.read()
    assert len(content) == FILE_BYTES
    return int(content[:10])


def read_file(x):
    return read_path(f"data/{x}")


def read_files(xs, directory="data"):
    return sum(read_path(f"{directory}/{x}") for x in xs)


def stamp(stamps):
    """Appends the current time, which reveals later whether the step ran or was a cache hit."""
    burn(0.02)
    return [*stamps, time.monotonic()]
