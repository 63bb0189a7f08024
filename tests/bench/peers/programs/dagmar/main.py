"""The workloads on Dagmar: on the cluster at DAGMAR_ADDR if it is set, otherwise locally."""

import os
import sys
from functools import partial

import dagmar as dg

import harness
import work
from harness import case

CLUSTER = os.environ.get("DAGMAR_ADDR")
# Provides modules that are installed on the workers instead of being sent with the project.
INSTALLED = {"PYTHONPATH": os.path.expanduser("~/installed")}

add = dg.task(work.add)
total = dg.task(work.total)
make_array = dg.task(work.make_array)
sum_array = dg.task(work.sum_array)
write_files = dg.task(work.write_files)
read_files = dg.task(work.read_files)
stamp = dg.task(work.stamp, cache=True)
numbers = dg.task(work.numbers)
timed_numbers = dg.task(work.timed_numbers)
add_timed = dg.task(work.add_timed)
add_slowly = dg.task(work.add_slowly, concurrency=work.CALLS_IN_FLIGHT)


@dg.dynamic
async def count_to(n, reuse):
    task = add.options(reuse=reuse)
    x = 0
    while x < n:
        x = await task(x)
    return x


@dg.task
class Predict:
    def __init__(self):
        self.model = work.Model()

    def __call__(self, x):
        return self.model.apply(x)


@dg.task
def write_directory(n) -> dg.Dir:
    work.write_files(n)
    return dg.Dir("data")


@dg.task
def read_path(path: dg.File):
    content = path.read_bytes()
    assert len(content) == work.FILE_BYTES
    return int(content[:10])


@dg.task(cache=True)
def last(stamps):
    return work.stamp(stamps), 1000  # EDIT


def run(body):
    pipeline = dg.pipeline(body, name="bench")
    return (pipeline.run(on=CLUSTER) if CLUSTER else pipeline.run(jobs=2)).result


def repeat(task, n, value):
    for _ in range(n):
        value = task(value)
    return value


def with_and_without_reuse(*names):
    """Registers the cases, and their variants `reuse`."""

    def register(function):
        for name in names:
            case(name)(partial(function, reuse=False))
            case(f"{name}/reuse")(partial(function, reuse=True))
        return function

    return register


@with_and_without_reuse("hello", "chain")
def chain(n, reuse):
    return run(lambda: repeat(add.options(reuse=reuse), n, 0))


@with_and_without_reuse("fan")
def fan(n, reuse):
    return run(lambda: total(add.options(reuse=reuse).map(range(n))))


@case("model")
def model(n):
    return harness.model_result(run(lambda: Predict().map(range(n))))


@case("frame")
def frame(n):
    def body():
        array = make_array(n)
        return [sum_array(array) for _ in range(4)]

    return sum(run(body))


@case("files", "files-many")
def files(n):
    write = write_files.options(catalog={"put": ["data"]})
    read = read_files.options(catalog={"get": ["data"]})
    return run(lambda: read(write(n)))


@case("files/shared", "files-many/shared")
def files_shared(n):
    """Leaves the files in the shared directory, as the other engines do."""
    return run(lambda: read_files(write_files(n)))


@with_and_without_reuse("files-map")
def files_map(n, reuse):
    return run(lambda: total(read_path.options(reuse=reuse).map(write_directory(n).glob("*"))))


@case("edit")
def edit(n):
    return harness.edit_result(*run(lambda: last(repeat(stamp, n - 1, []))))


@with_and_without_reuse("awaits")
def awaits(n, reuse):
    return run(lambda: count_to(n, reuse))


@with_and_without_reuse("stream")
def stream(n, reuse):
    def stage(items):
        return add_timed.options(reuse=reuse).map(items, stream=True)

    return harness.stream_result(run(lambda: repeat(stage, 3, timed_numbers(n))))


@case("slow-calls")
def slow_calls(n):
    calls = run(lambda: add_slowly.map(range(n), max_parallel=work.CALLS_IN_FLIGHT))
    return harness.slow_calls_result(calls)


@case("long-stream/reuse")
def long_stream(n):
    task = add.options(reuse=True)
    return harness.measure_memory(lambda: run(lambda: total(task.map(numbers(n), stream=True))))


@case("runs")
def runs(n):
    """Submits runs of an installed function through the JSON API."""
    import base64
    import http.client
    import json
    import threading

    with open(os.environ["DAGMAR_TOKEN_FILE"]) as file:
        token = file.read().strip()
    headers = {"content-type": "application/json", "authorization": f"Bearer {token}"}
    client = threading.local()

    def call(method, **request):
        if not hasattr(client, "connection"):
            client.connection = http.client.HTTPConnection(CLUSTER)
        path = f"/dagmar.v1.RunService/{method}"
        client.connection.request("POST", path, json.dumps(request).encode(), headers)
        response = client.connection.getresponse()
        body = response.read()
        if response.status != 200:
            raise RuntimeError(f"{method} returned {response.status}: {body.decode()}")
        return body

    add = {
        "command_type": "python",
        "command": "installed_work.add",
        "returns": ["y"],
        "env": INSTALLED,
    }
    pipeline = json.dumps({"python": sys.executable, "parameters": {"x": 0}, "steps": {"add": add}})

    def run_once(x):
        submitted = call(
            "SubmitRun",
            requestId=base64.b64encode(os.urandom(16)).decode(),
            pipeline=pipeline,
            parameters=[{"name": "x", "json": str(x)}],
        )
        run_id = json.loads(submitted)["runId"]
        call("WatchRun", runId=run_id)  # The stream ends when the run does.
        record = json.loads(call("GetRun", runId=run_id).splitlines()[0])["record"]
        return next(int(y["json"]) for y in record["finalParameters"] if y["name"] == "y")

    return harness.measure_runs(run_once, n)


@case("runs/sdk")
def runs_sdk(n):
    return harness.measure_runs(lambda x: run(lambda: add(x)), n)


if __name__ == "__main__":
    harness.main()
