"""`inline=True`: steps execute in the calling process."""

from __future__ import annotations

import asyncio
import io
import os
import pdb
import sys
import threading
from pathlib import Path
from typing import Any

import pytest

import dagmar as dg
from harness import Project

pytestmark = pytest.mark.usefixtures("project")


def test_patches_apply_and_output_is_shared(
    sweep: Any, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sweep, "fetch", lambda: [10])
    run = sweep.train.run(Cs=[1, 2], inline=True)
    assert run.result == sweep.Trial(2, 20)
    assert capsys.readouterr() == ("loading\n", "")
    assert run["load"].logs == "loading\n"
    assert run.metrics == {"loss": {"fit[0].fit": 0.5, "fit[1].fit": 1}, "trials": 2}


def test_the_process_is_borrowed_and_restored(tmp_path: Path) -> None:
    seen = []

    @dg.task(cache=True, cpus=64, gpus=8, container="none", timeout="1ms", env={"MODE": "test"})
    def look(values: list[int]) -> None:
        seen.append((os.getpid(), threading.current_thread(), os.environ["MODE"], values[:]))
        values.clear()
        os.environ["LEFT"] = "behind"
        sys.path.append("left")
        os.chdir(tmp_path)

    @dg.pipeline
    def flow(values: list[int]) -> None:
        look(values)
        look(values)

    def state() -> object:
        return dict(os.environ), os.getcwd(), sys.argv[:], sys.path[:], sys.stdout, open

    before = state()
    flow.run([1], inline=True)
    assert seen == [(os.getpid(), threading.current_thread(), "test", [1])] * 2
    assert state() == before


def test_the_exception_that_fails_the_run_is_raised(sweep: Any) -> None:
    error, attempts = KeyError("last"), []

    @dg.task(retry=2)
    def flaky(trial: object) -> None:
        attempts.append(os.environ["DAGMAR_ATTEMPT"])
        raise error

    @dg.pipeline
    def flow() -> None:
        flaky(dg.catch(lambda: sweep.fit(-1.0, {}), None))

    with pytest.raises(KeyError) as caught:
        flow.run(inline=True, run_id="r")
    assert caught.value is error
    assert vars(error)["__notes__"] == ["raised by the step `flaky` of the run r"]
    assert caught.traceback[-1].name == "flaky"
    assert attempts == ["1", "2"]
    assert "KeyError: 'last'" in dg.Run("r")["flaky"].logs


def test_a_failed_run_is_retried_inline() -> None:
    codes = [0, 3]

    @dg.task
    def leave() -> None:
        sys.exit(codes.pop())

    @dg.pipeline
    def flow() -> None:
        leave()

    with pytest.raises(dg.RunFailed, match=r"`leave` \(exit 3\)") as caught:
        flow.run(inline=True)
    assert (caught.value.run.retry().status, codes) == ("succeeded", [])


def test_a_class_is_constructed_once_for_each_run() -> None:
    constructed = []

    class Scale:
        def __init__(self, factor: int) -> None:
            constructed.append(factor)
            self.factor = factor

        def __call__(self, x: int) -> int:
            return self.factor * x

    @dg.pipeline
    def flow() -> Any:
        scale = dg.task(Scale)
        return scale(3).map(scale(2).map([1, 2]))

    assert flow.run(inline=True).result == flow.run(inline=True).result == [6, 12]
    assert constructed == [2, 3, 2, 3]


def test_dynamic_shell_and_nested_runs(lib: Any) -> None:
    pids = []

    @dg.task(cache=True)
    def square(x: int) -> int:
        pids.append(os.getpid())
        return x * x

    @dg.dynamic
    def squares(count: int) -> list[int]:
        return [square(x) for x in range(count)]

    @dg.pipeline
    def inner(x: int) -> Any:
        return lib.add(x)

    @dg.task
    def nested() -> Any:
        return inner.run(1).result, inner.run(2, inline=True).result, dg.get_run_id()

    @dg.pipeline
    def flow() -> Any:
        dg.shell('test -z "$_DAGMAR_INLINE"')
        return squares(3), nested()

    run = flow.run(inline=True, run_id="r")
    assert run.result == ([0, 1, 4], (2, 3, "r"))
    assert (run["squares"].result, pids) == ([0, 1, 4], [os.getpid()] * 3)


def test_an_asynchronous_task_runs_inside_of_an_event_loop() -> None:
    @dg.task
    async def answer() -> int:
        await asyncio.sleep(0)
        return 42

    @dg.pipeline
    def flow() -> Any:
        return answer()

    async def cell() -> Any:
        return flow.run(inline=True).result

    assert asyncio.run(cell()) == 42


def test_steps_share_an_event_loop_until_the_run_ends() -> None:
    loops = set()

    @dg.task
    class Client:
        async def __call__(self, item: int) -> None:
            loops.add(asyncio.get_running_loop())

    dg.pipeline(lambda: Client().map([1, 2])).run(inline=True)
    assert [loop.is_closed() for loop in loops] == [True]


def test_a_failed_fallback_is_an_upstream_failure(lib: Any, project: Project) -> None:
    with pytest.raises(RuntimeError):
        dg.pipeline(lambda: lib.add(dg.catch(lib.fail, lib.fail))).run(inline=True, run_id="r")
    assert project.run_log()["steps"]["add"]["message"] == "upstream failed: try"


def test_an_interrupt_cancels_the_run() -> None:
    calls = []

    @dg.task(retry=3)
    def work() -> None:
        calls.append("work")
        raise KeyboardInterrupt

    @dg.task
    def clean_up() -> None:
        calls.append("clean up")

    @dg.pipeline
    def flow() -> None:
        work()
        with dg.always():
            clean_up()

    with pytest.raises(KeyboardInterrupt):
        flow.run(inline=True, run_id="r")
    assert (dg.Run("r").status, calls) == ("cancelled", ["work", "clean up"])


def test_a_debugger_stops_in_the_step() -> None:
    output = io.StringIO()

    @dg.task
    def stop(secret: int) -> int:
        commands = io.StringIO("p secret * 2\ncontinue\n")
        pdb.Pdb(stdin=commands, stdout=output, nosigint=True, readrc=False).set_trace()
        return secret

    assert dg.pipeline(lambda: stop(21), name="flow").run(inline=True).result == 21
    assert "42" in output.getvalue()


def test_options_for_other_processes_are_refused(sweep: Any) -> None:
    with pytest.raises(dg.PipelineError, match="so `on` cannot apply"):
        sweep.train.run(Cs=[1], inline=True, on="prod")
    with pytest.raises(dg.PipelineError, match=r"cannot execute steps inline; use `run\(\)`"):
        sweep.train.submit(Cs=[1], inline=True)


def test_options_that_do_not_apply_are_validated() -> None:
    @dg.task(memory="4 gigs")
    def never() -> None:
        pytest.fail("the pipeline is invalid")

    @dg.pipeline
    def flow() -> None:
        never()

    with pytest.raises(dg.PipelineError, match=r"(?s)4 gigs.*test_inline\.py:\d+"):
        flow.run(inline=True)
