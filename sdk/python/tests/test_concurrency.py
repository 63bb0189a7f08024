"""Many items in one process: `concurrency`."""

from __future__ import annotations

import json
import signal
import textwrap
from typing import Any

import pytest

import dagmar as dg
import test_resident
from harness import Project, wait_until
from test_resident import GPUS, Runs, Servers, Step, call, each, is_alive

anywhere = test_resident.anywhere
local = test_resident.local
servers = test_resident.servers
_gpus = test_resident._gpus

#: `meet` returns only if that many items are in one process at once.
PRELUDE = """
import asyncio

arrived = []

async def until(condition):
    while not condition():
        await asyncio.sleep(0.01)

async def meet(count):
    arrived.append(None)
    await until(lambda: len(arrived) >= count)

def exists(name):
    return os.path.exists(os.path.join(HOME_DIR, name))
"""


def program(code: str) -> str:
    return PRELUDE + textwrap.dedent(code)


def items(function: str = "item", *, allowed: int = 0, **keys: Any) -> dict[str, Step]:
    step = call(function, "y", **{"args": {"x": "$x"}, "concurrency": 4, **keys})
    del step["reuse"]
    return {"each": each(step, **({"allow_failures": allowed} if allowed else {}))}


def test_items_share_a_process_but_not_their_context(anywhere: Runs) -> None:
    code = """
        import logging
        logging.basicConfig(format="%(message)s")

        class Item:
            def __init__(self):
                note("constructed")

            async def __call__(self, x):
                dg.scratch("own").write_text(str(x))
                print("before", x)
                await meet(4)
                logging.warning("after %s", x)
                await asyncio.get_running_loop().run_in_executor(None, print, "thread", x)
                dg.log(value=x)
                if x == 2 and is_first_attempt():
                    raise ValueError("once")
                child = subprocess.getoutput("cat $DAGMAR_SCRATCH/own")
                return [dg.get_parameter("x"), int(child), os.environ["CUDA_VISIBLE_DEVICES"]]
    """
    steps = items("Item", retry=2, resources={"cpus": 2, "gpus": 2})
    results = anywhere.run(program(code), steps, xs=list(range(6)))

    assert results["y"] == [[x, x, ",".join(GPUS)] for x in range(6)]
    assert anywhere.notes() == ["constructed"]
    assert anywhere.attempts() == [1, 1, 2, 1, 1, 1]
    branches = anywhere.log()["steps"]["each"]["branches"]
    for x in (0, 1, 3):
        lines = anywhere.output(f"each[{x}].item").splitlines()
        assert sorted(lines) == [f"after {x}", f"before {x}", f"thread {x}"]
        (step,) = branches[f"each.{x}"]["steps"].values()
        assert step["user_defined_metrics"] == {"value": x}


def test_a_full_process_gets_a_sibling(anywhere: Runs) -> None:
    code = """
        async def item(x):
            touch(f"started-{x}")
            await until(lambda: all(exists(f"started-{other}") for other in range(8)))
            return os.environ["CUDA_VISIBLE_DEVICES"]
    """
    results = anywhere.run(program(code), items(resources={"gpus": 1}), xs=list(range(8)))
    assert sorted(results["y"]) == sorted(GPUS * 4)


def test_items_that_wait_for_a_pool_start_no_process(anywhere: Runs) -> None:
    code = """
        async def item(x):
            await meet(3)
            return pid()
    """
    anywhere.project.dagmar("pool", "set", "api", "3", *anywhere.on)
    results = anywhere.run(program(code), items(pool="api", timeout="20s"), xs=list(range(12)))
    assert len(set(results["y"])) == 1


def test_awaited_calls_share_a_process_only_if_they_load_the_same(anywhere: Runs) -> None:
    anywhere.project.write(
        "flow.py",
        """
        import asyncio
        import os
        import dagmar as dg

        @dg.task(concurrency=4, gpus=2)
        class Ask:
            def __init__(self, model: str):
                self.name = model + os.environ["SIZE"]

            async def __call__(self) -> str:
                return self.name

        @dg.dynamic
        async def compare() -> None:
            names = ["a1", "a2", "b1", "a1"]
            calls = [Ask(model).options(env={"SIZE": size})() for model, size in names]
            assert await asyncio.gather(*calls) == names

        @dg.pipeline
        def flow():
            compare()
        """,
    )
    anywhere.project.dagmar("run", "flow.py", *anywhere.flags)


def test_items_take_and_return_files(anywhere: Runs) -> None:
    anywhere.project.write(
        "flow.py",
        """
        import asyncio
        import dagmar as dg

        @dg.task(concurrency=4)
        async def write(x: int) -> dg.File:
            dg.scratch("out").write_text(str(x))
            await asyncio.sleep(0)
            return dg.File(dg.scratch("out"))

        @dg.task(concurrency=4)
        async def read(file: dg.File) -> int:
            return int(file.read_text())

        @dg.task
        def check(values: list[int]) -> None:
            assert values == list(range(9))

        @dg.pipeline
        def flow():
            check(read.map(write.map(list(range(9)))))
        """,
    )
    anywhere.project.dagmar("run", "flow.py", *anywhere.flags)


@pytest.mark.parametrize(
    "failure",
    [
        "sys.exit(3)",
        "await asyncio.gather(leave())",
        "raise asyncio.CancelledError",
        "os.chdir('/')",
        "os._exit(3)",
        "os.kill(pid(), signal.SIGKILL)",
    ],
)
def test_a_failure_or_a_crash_fails_only_its_item(local: Runs, failure: str) -> None:
    code = f"""
        async def leave():
            sys.exit(3)

        async def item(x):
            if not exists("failed"):
                await meet(3)
            if x == 1:
                touch("failed")
                {failure}
            await asyncio.sleep(0)
            await until(lambda: exists("failed"))
            return x
    """
    assert local.run(program(code), items(allowed=3), xs=[0, 1, 2])["y"] == [0, 2]


def test_items_that_crash_together_are_run_alone(anywhere: Runs) -> None:
    code = """
        async def item(x):
            if not exists("crashed-3"):
                await meet(2)
                touch(next(f"crashed-{n}" for n in (1, 2, 3) if not exists(f"crashed-{n}")))
                os._exit(0)
            note(f"begin {x}")
            await asyncio.to_thread(subprocess.run, "true")
            note(f"end {x}")
            return x
    """
    assert anywhere.run(program(code), items(), xs=[0, 1])["y"] == [0, 1]
    assert [note.split()[0] for note in anywhere.notes()] == ["begin", "end"] * 2


def test_a_timeout_cancels_the_coroutine_and_keeps_the_process(local: Runs) -> None:
    code = """
        async def item(x):
            if is_first_attempt():
                try:
                    await asyncio.Event().wait()
                except (asyncio.CancelledError, dg.Cancelled)[x]:
                    note(pid())
                    return "too late"
            return str(pid())
    """
    results = local.run(program(code), items(timeout="1s", retry=2), xs=[0, 1])
    assert results["y"] == local.notes()


def test_an_item_that_ignores_its_timeout_costs_the_others_no_attempt(local: Runs) -> None:
    code = """
        async def block():
            touch("blocked")
            wait_for("never")

        async def item(x):
            if not exists("blocked"):
                await meet(3)
                await (asyncio.gather(block()) if x == 1 else asyncio.Event().wait())
            return x
    """
    assert local.run(program(code), items(timeout="2s", allowed=3), xs=[0, 1, 2])["y"] == [0, 2]


def test_cancelling_a_run_reaches_every_item(anywhere: Runs) -> None:
    code = """
        async def item(x):
            note(pid())
            try:
                await asyncio.Event().wait()
            finally:
                note("cleaned")
    """
    run = anywhere.start(program(code), items(), xs=[0, 1, 2])
    wait_until("all items run", lambda: len(anywhere.notes()) == 3)
    anywhere.project.dagmar("cancel", "r", *anywhere.on)
    run.wait()
    assert anywhere.notes()[3:] == ["cleaned"] * 3
    wait_until("the process has ended", lambda: not is_alive(int(anywhere.notes()[0])))


def test_the_memory_limit_is_that_of_the_process(project: Project, servers: Servers) -> None:
    code = """
        async def item(x):
            await meet(2)
            held = b"x" * (60 << 20)
            await asyncio.Event().wait()
    """
    runs = Runs(project, ["--on", servers.address])
    steps = items(resources={"memory": "100MB"}, timeout="30s")
    runs.run(program(code), steps, expect=1, xs=[0, 1])
    for x in (0, 1):
        assert "memory" in runs.output(f"each[{x}].item")


def test_a_new_worker_adopts_all_items(project: Project, servers: Servers) -> None:
    code = """
        async def item(x):
            note(x)
            await until(lambda: exists(f"go-{x}"))
            return os.path.exists("work.py")
    """
    runs = Runs(project, ["--on", servers.address])
    steps = items()
    steps["each"]["max_parallel"] = 3
    run = runs.start(program(code), steps, xs=[0, 1, 2, 3])
    wait_until("three items run", lambda: len(runs.notes()) == 3)
    servers.worker.send_signal(signal.SIGKILL)
    servers.worker.wait()
    servers.start_worker()

    project.write("go-0")
    wait_until("the first item has made room", lambda: len(runs.notes()) == 4)
    for x in (1, 2, 3):
        project.write(f"go-{x}")
    assert run.wait() == 0
    assert runs.log()["parameters"]["y"] == [True] * 4
    assert runs.attempts() == [1] * 4


@pytest.mark.parametrize("writes", [False, True])
def test_the_cache_counts_what_any_item_read_or_wrote(anywhere: Runs, writes: bool) -> None:
    code = f"""
        shared = []

        async def item(x):
            await meet(3)
            if x == 0:
                shared.append(open("prompt").read())
                if {writes}:
                    open("report", "w").write("done")
            await until(lambda: len(shared) == 3 - x)
            shared.append(None)
            dg.scratch("own").write_text("private")
            return [shared[0], time.time_ns()]
    """
    anywhere.write(program(code), items(cache=True), xs=[0, 1, 2])

    def run(run_id: str, prompt: str) -> Any:
        anywhere.project.write("prompt", prompt)
        anywhere.project.dagmar("run", "--run-id", run_id, *anywhere.flags)
        shown = anywhere.project.dagmar("show", run_id, "-o", "json", *anywhere.on)
        return json.loads(shown.stdout)["parameters"]["y"]

    first = run("first", "old")
    assert [result in first for result in run("second", "old")] == [not writes] * 3
    assert [prompt for prompt, _ in run("third", "new")] == ["new"] * 3


@pytest.mark.parametrize(
    ("code", "message"),
    [("def item(x): pass", "needs an async function"), ("import absent", "ModuleNotFoundError")],
)
def test_each_item_says_why_its_function_cannot_run(local: Runs, code: str, message: str) -> None:
    local.run(code, items(allowed=1), expect=1, xs=[0, 1])
    for x in (0, 1):
        assert message in local.output(f"each[{x}].item")


def test_a_synchronous_task_is_refused_before_the_run(lib: Any) -> None:
    @dg.pipeline
    def flow() -> Any:
        return lib.add.options(concurrency=2)(1, 2)

    with pytest.raises(dg.PipelineError, match="needs an async function"):
        flow.run()
