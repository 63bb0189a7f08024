"""Dynamic functions that wait for their calls: in a run, inline and as plain Python."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator
from typing import Any

import pytest

import dagmar as dg
from harness import Project

PROGRAMS = ["control_flow", "values", "files", "composites", "failures", "threads"]


@pytest.fixture
def programs(project: Project, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    project.copy_fixture("awaiting.py")
    monkeypatch.syspath_prepend(project.root)
    yield importlib.import_module("awaiting")
    del sys.modules["awaiting"]


def pipeline_of(function: Any) -> Any:
    # The parameter has the name of an argument of the calls, but another type.
    def flow(x: str = "unused") -> Any:
        return function()

    return dg.pipeline(flow)


@pytest.mark.parametrize("name", PROGRAMS)
def test_plain_python(programs: Any, name: str) -> None:
    result = pipeline_of(getattr(programs, name))()
    assert type(result) is str
    assert result == "done"


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_run_with_one_cpu(programs: Any, name: str) -> None:
    assert pipeline_of(getattr(programs, name)).run(jobs=1).result == "done"


@pytest.mark.parametrize("name", PROGRAMS)
def test_an_inline_run(programs: Any, name: str) -> None:
    assert pipeline_of(getattr(programs, name)).run(inline=True).result == "done"


def test_a_cluster(programs: Any, cluster: str) -> None:
    flow = dg.pipeline(lambda: [programs.values(), programs.files(), programs.failures()])
    assert flow.run(on=cluster).result == ["done"] * 3


def test_cancelled_skipped_and_unfetched_calls(programs: Any, project: Project) -> None:
    run = pipeline_of(lambda: programs.read(programs.engine_only())).run()
    assert run.result == "A"
    assert project.read("notes") == "timed out\n"


def test_a_function_that_starts_again_repeats_no_call(programs: Any, project: Project) -> None:
    pipeline_of(programs.crashes_once).run()
    assert project.read("notes").split() == ["same", "same", "files", "keyed", "last"]


def test_changing_an_awaited_value_leaves_the_result_of_its_call(programs: Any) -> None:
    flow = pipeline_of(programs.changes_an_awaited_value)
    assert flow.run().result == flow() == [[1, 2], [1, 2], [1]]


def test_more_memory_does_not_repeat_a_nested_function(programs: Any, project: Project) -> None:
    pipeline_of(programs.asks_for_more_memory).run()
    assert project.read("notes") == "paid\n"


def test_the_copies_of_arguments_are_removed(programs: Any) -> None:
    assert pipeline_of(programs.leftover_copies).run().result == []


def test_a_map_in_a_task_says_what_to_write(programs: Any, project: Project) -> None:
    with pytest.raises(dg.RunFailed):
        pipeline_of(programs.maps_in_a_task).run(run_id="r")
    assert "`add.map(items).result()`" in project.logs("maps_in_a_task")


def test_a_pipeline_cannot_wait(programs: Any) -> None:
    with pytest.raises(dg.PipelineError, match=r"cannot wait for `add`.*@dg\.dynamic"):
        pipeline_of(lambda: programs.add(1).result()).define({})


def test_a_second_attempt_does_not_pay_again(programs: Any, project: Project, cluster: str) -> None:
    function = programs.fails_after_paying.options(retry={"max_attempts": 2, "backoff": "1ms"})
    pipeline_of(lambda: function(str(project / "ledger"))).run(on=cluster)
    assert project.read("ledger").split() == ["declined", "paid"]


def test_a_retry_of_the_run_does_not_pay_again(programs: Any, project: Project) -> None:
    with pytest.raises(dg.RunFailed):
        pipeline_of(lambda: programs.fails_after_paying("ledger")).run(run_id="r")
    project.dagmar("retry", "r")
    assert project.read("ledger").split() == ["declined", "paid"]


@pytest.mark.parametrize("name", ["charges", "delegates", "quotes_and_charges"])
def test_each_call_around_a_payment_needs_a_key(programs: Any, project: Project, name: str) -> None:
    function = programs.fails_after_paying_within
    with pytest.raises(dg.RunFailed, match="part of a call without a `key`"):
        pipeline_of(lambda: function.options(retry={"max_attempts": 1})(name, None)).run()
    pipeline_of(lambda: function(name, "order")).run()
    assert project.read("ledger").split() == ["declined", "paid"]


def test_a_returned_directory_counts_as_stored(
    programs: Any, project: Project, cluster: str
) -> None:
    pipeline_of(programs.awaits_a_directory).run(on=cluster, run_id="directory")
    shown = project.dagmar("show", "directory", "--on", cluster).stdout
    assert "forgotten" in shown
    assert "model/" not in shown


def test_a_nested_error_names_one_line(programs: Any) -> None:
    assert pipeline_of(programs.nested_error).run().result.count("awaiting.py:") == 1


PASSES_A_PATH = """
    from pathlib import Path
    import dagmar as dg

    @dg.task
    def prepare(number: int) -> str:
        Path("data").write_text(str(number))
        return "data"

    @dg.task
    def double(path: str) -> None:
        Path(path).write_text(str(2 * int(Path(path).read_text())))

    @dg.task
    def train(path: str) -> int:
        return int(Path(path).read_text())

    @dg.dynamic
    async def main() -> int:
        path = await prepare({number})
        {between}
        return await train(path)

    @dg.pipeline
    def flow() -> int:
        return main()
"""


def test_a_retry_reruns_the_calls_after_a_new_one(project: Project) -> None:
    project.write("flow.py", PASSES_A_PATH.format(number=1, between=""))
    project.dagmar("run", "flow.py", "--run-id", "r")

    edits = [(22, "", 22), (1, "", 1), (1, "await double(path)", 2)]
    for number, between, result in edits:
        project.write("flow.py", PASSES_A_PATH.format(number=number, between=between))
        project.dagmar("retry", "r")
        assert f"result      {result}\n" in project.dagmar("show", "r").stdout

    project.write("flow.py", PASSES_A_PATH.format(number=1, between=""))
    assert "no longer makes call" in project.dagmar("retry", "r").stderr


@pytest.mark.parametrize("broken", ["await double('absent')", "await double(path); assert False"])
def test_a_new_call_counts_after_a_retry_that_has_failed(project: Project, broken: str) -> None:
    project.write("flow.py", PASSES_A_PATH.format(number=1, between=""))
    project.dagmar("run", "flow.py", "--run-id", "r")
    project.write("flow.py", PASSES_A_PATH.format(number=1, between=broken))
    project.dagmar("retry", "r", expect=1)

    project.write("flow.py", PASSES_A_PATH.format(number=1, between="await double(path)"))
    project.dagmar("retry", "r")
    assert "result      2\n" in project.dagmar("show", "r").stdout
