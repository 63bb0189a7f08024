"""The workloads without an engine: a pool of two processes."""

import multiprocessing
import os
import subprocess

import harness
import work
from harness import case

if harness.CASE == "ml-map":
    import ml_work


@case("hello", "chain")
def chain(n):
    x = 0
    for _ in range(n):
        x = pool.apply(work.add, [x])
    return x


@case("fan")
def fan(n):
    return sum(pool.map(work.add, range(n), chunksize=1))


@case("fan/fork")
def fan_fork(n):
    """Forks for each call, two at a time. An exit status holds only a result's error."""
    total = 0
    for x in range(n + 2):
        if x >= 2:
            _, status = os.wait()
            total += x - 1 + status
        if x < n and os.fork() == 0:
            os._exit(work.add(x) - (x + 1))
    return total


@case("ml-map")
def ml_map(n):
    return sum(pool.map(ml_work.fit, range(n), chunksize=1))


@case("lightning")
def lightning(n):
    """A plain script, in this process."""
    import lightning_work as steps

    x = steps.standardize(steps.make_features(n))
    return steps.count_correct(steps.predict(steps.train(x), x), x)


@case("model")
def model(n):
    return harness.model_result(pool.map(work.predict, range(n), chunksize=1))


@case("frame")
def frame(n):
    pool.apply(work.save_array, [n])
    return sum(pool.starmap(work.sum_saved_array, [()] * 4))


@case("files", "files-many")
def files(n):
    return pool.apply(work.read_files, [pool.apply(work.write_files, [n])])


@case("files/cp", "files-many/cp")
def files_cp(n):
    """Also makes a durable copy, as an engine that stores artifacts must."""
    xs = work.write_files(n)
    subprocess.run("cp -r data copy && sync -f copy", shell=True, check=True)
    return work.read_files(xs)


@case("files-map")
def files_map(n):
    return sum(pool.map(work.read_file, pool.apply(work.write_files, [n]), chunksize=1))


@case("slow-calls")
def slow_calls(n):
    """Bare asyncio, in this process."""
    import asyncio

    slots = asyncio.Semaphore(work.CALLS_IN_FLIGHT)

    async def call(x):
        async with slots:
            return await work.add_slowly(x)

    async def call_all():
        return await asyncio.gather(*map(call, range(n)))

    return harness.slow_calls_result(asyncio.run(call_all()))


if __name__ == "__main__":
    with multiprocessing.get_context("fork").Pool(2) as pool:
        harness.main()
