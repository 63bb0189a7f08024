"""Starting runs from Python, and reading their results and events."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import io
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import dagmar
from dagmar import (
    AsyncPipeline,
    AsyncPythonTask,
    Catalog,
    Map,
    Pipeline,
    PipelineError,
    PythonTask,
    RunFailed,
    ShellTask,
    Stub,
    metric,
    pickled,
)
from harness import Project

pytestmark = pytest.mark.usefixtures("project")


def collect(events: AsyncIterator[Any]) -> list[Any]:
    async def consume() -> list[Any]:
        return [event async for event in events]

    return asyncio.run(consume())


@pytest.fixture
def chat(tasks: Any) -> Pipeline:
    steps = [
        AsyncPythonTask("talk", tasks.talk, returns=["text"]),
        PythonTask("measure", tasks.measure, returns=[pickled("seen"), metric("length")]),
        ShellTask("keep", "echo kept > kept.txt", catalog=Catalog(put="kept.txt")),
    ]
    return AsyncPipeline(steps, parameters={"words": 2})


def test_run_exposes_objects_metrics_files_and_output(chat: Pipeline) -> None:
    run = chat.submit(run_id="r", tag="late").wait()
    assert repr(run) == "<Run 'r' succeeded>"
    assert run["seen"] == {100_000}
    assert run.metrics == {"length": 100_000}
    assert run.files["kept.txt"].read_text() == "kept\n"
    assert run.output("talk").startswith("\x1e")
    assert run.retry("keep").log["steps"]["keep"]["attempts"][-1]["attempt_number"] == 2


def test_large_values_are_returned_in_full(tasks: Any) -> None:
    run = Pipeline([PythonTask("rows", tasks.large_list, returns=["rows"])]).run()
    assert run["rows"] == run.parameters["rows"] == list(range(5000))


def test_retry_refreshes_the_run(project: Project, tasks: Any) -> None:
    first = PythonTask("first", tasks.Derived.name, returns=["name"])
    old = ShellTask("old", "test -e go && echo old >f", catalog=Catalog(put=["f"]))
    new = ShellTask("new", "echo new >f", catalog=Catalog(put=["f"]))
    first >> old >> new
    with pytest.raises(RunFailed) as caught:
        Pipeline([new, old, first]).run()
    run = caught.value.run
    project.write("go")
    run.retry()
    assert (run.status, run["name"], run.files["f"].read_text()) == (
        "succeeded",
        "Derived",
        "new\n",
    )


def test_results_are_downloaded_from_a_cluster(project: Project, tasks: Any, cluster: str) -> None:
    step = PythonTask(
        "make", tasks.make_results, returns=[pickled("set"), "big"], catalog=Catalog(put="*.txt")
    )
    run = Pipeline([step], parameters={"odd": "\x7f"}).run(on=cluster, run_id="r")
    assert run["set"] == {"\x7f"}
    assert len(run.parameters["big"]) == 100_000
    assert list(run.files) == ["made.txt"]
    assert run.files["made.txt"].read_text() == "text"

    path = project.dagmar("catalog", "path", "r:made.txt", "--on", cluster).stdout
    assert Path(path.rstrip()).read_text() == "text"
    unknown = project.dagmar("catalog", "path", "0" * 64, "--on", cluster, expect=None)
    assert unknown.returncode != 0
    assert unknown.stdout == ""


def test_files_in_directories_are_fetched(project: Project) -> None:
    project.write("raw/a.txt", "input")
    command = "mkdir out; printf 1 >out/a; printf 2 >out/b"
    step = ShellTask("make", command, catalog=Catalog(put=["out"]))
    run = Pipeline([step], parameters={"data": {"type": "dir", "default": "raw"}}).run()
    texts = {name: path.read_text() for name, path in run.files.items()}
    assert texts == {"data/a.txt": "input", "out/a": "1", "out/b": "2"}
    assert (run["data"] / "a.txt").read_text() == "input"


def test_progress_goes_to_a_replaced_stderr(capfd: pytest.CaptureFixture[str]) -> None:
    with contextlib.redirect_stderr(io.StringIO()) as stderr:
        Pipeline([ShellTask("a", "true")]).run()
    assert "a:1 SUCCEEDED" in stderr.getvalue()
    assert capfd.readouterr() == ("", "")


def test_other_engine_gets_an_exported_workflow(
    project: Project, capsys: pytest.CaptureFixture[str]
) -> None:
    store = project / ".store"
    store.mkdir()
    project.write("argo.yaml", f"executor: {{type: argo, image: x, store: 'file://{store}'}}")
    pipeline = Pipeline([ShellTask("a", "true")])
    expected = "<ExportedWorkflow 'argo-pipeline.yaml'>"
    assert repr(pipeline.run(config="argo.yaml")) == repr(pipeline.execute("argo.yaml")) == expected
    assert "argo-pipeline.yaml: 1 step\n" in capsys.readouterr().err
    exported: Any = pipeline.submit(config="argo.yaml")
    assert "Workflow" in exported.file.read_text()
    with pytest.raises(
        dagmar.Error, match=r"^no run was started: argo-pipeline\.yaml was exported"
    ):
        _ = exported.status


class TestParameters:
    @pytest.fixture
    def pipeline(self, project: Project, monkeypatch: pytest.MonkeyPatch) -> Pipeline:
        project.write("values.yaml", "x: from the file\nn: 0\n")
        monkeypatch.setenv("DAGMAR_PRM_n", "2")
        command_lines = "cat /proc/[0-9]*/cmdline 2>/dev/null | tr '\\0' ' '"
        spy = ShellTask("spy", f"{command_lines} | grep -c 'hidden-[w]ord' || true")
        return Pipeline([spy], parameters={"x": "text", "n": 1, "rows": [], "secret": ""})

    def test_are_not_passed_on_the_command_line(self, pipeline: Pipeline) -> None:
        parameters = {"rows": list(range(100_000)), "secret": "hidden-word"}
        run = pipeline.run(parameters=parameters, parameters_file="values.yaml")
        assert (run["x"], run["n"], len(run["rows"])) == ("from the file", 2, 100_000)
        assert run.output("spy") == "0\n"

    def test_override_the_file_and_the_environment(self, pipeline: Pipeline) -> None:
        run = pipeline.run(parameters={"x": 1.5, "n": 3}, parameters_file="values.yaml")
        assert (str(run["x"]), run["n"], run["rows"]) == ("1.5", 3, [])

    def test_are_checked_against_their_declaration(self, pipeline: Pipeline) -> None:
        with pytest.raises(PipelineError, match=r"^error\[E0131\]: parameter x .* null") as caught:
            pipeline.run(parameters={"x": None}, parameters_file="values.yaml")
        assert f'{pipeline.line}, default "text")' in str(caught.value)

    def test_need_valid_names(self, pipeline: Pipeline) -> None:
        with pytest.raises(PipelineError, match=r"^error\[E0132\]: invalid .* `x=y`"):
            pipeline.run(parameters={"x=y": 1}, parameters_file="values.yaml")


class TestEvents:
    def test_are_streamed_in_order(self, chat: Pipeline) -> None:
        assert collect(chat.execute_streaming()) == [
            {"type": "chunk", "number": 0},
            {"type": "chunk", "number": 1},
            {"type": "done", "text": "x" * 100_000},
        ]

    def test_can_include_their_step(self, tasks: Any) -> None:
        say = PythonTask("say", tasks.long_event_after_text)
        each = Map("each", say, iterate_on="cities", iterate_as="city")
        pipeline = Pipeline([each, tasks.no_events], parameters={"cities": ["a", "b"]})
        pairs = collect(pipeline.stream(with_source=True))
        assert sorted((step, event["text"]) for step, event in pairs) == [
            ("each[0].say", "a" * 50_000),
            ("each[1].say", "b" * 50_000),
        ]

    @pytest.mark.parametrize(("options", "expected"), [({"stream_end_type": "fin"}, 7), ({}, 8)])
    def test_end_event_has_the_results(
        self, tasks: Any, options: dict[str, Any], expected: int
    ) -> None:
        step = AsyncPythonTask("a", tasks.three_results, returns=["r"], **options)
        assert Pipeline([step]).run()["r"] == expected

    def test_missing_end_event_fails_the_step(self, tasks: Any) -> None:
        step = AsyncPythonTask("a", tasks.three_results, "end", returns=["r"])
        with pytest.raises(RunFailed) as caught:
            Pipeline([step]).run()
        message = "dagmar: no event of type `end` has the return values: r\n"
        assert message in caught.value.run.output()

    def test_can_contain_objects(self, tasks: Any) -> None:
        step = AsyncPythonTask("a", tasks.object_in_event, returns=[pickled("made")])
        assert Pipeline([step]).run()["made"] == 1j


class TestExecute:
    def test_accepts_only_known_options(self) -> None:
        pipeline = Pipeline([Stub("s")], parameters={"a": ""})
        day = datetime.date(2026, 1, 2)
        run = pipeline.execute(run_id="r", parameters={"a": day}, log_level="INFO")
        assert run["a"] == "2026-01-02"
        with pytest.raises(
            PipelineError, match=r"^a run has no option `tga`; did you mean `tag`\?$"
        ):
            pipeline.execute(tga="x")

    def test_can_continue_an_earlier_run(
        self, project: Project, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        pipeline = Pipeline([ShellTask("a", "echo a >> marks"), ShellTask("b", "test -d .go")])
        with pytest.raises(RunFailed):
            pipeline.execute(run_id="r")
        (project / ".go").mkdir()
        assert repr(pipeline.execute(use_cached="r", run_id="new")) == "<Run 'new' succeeded>"
        monkeypatch.setenv("RUNNABLE_RETRY_RUN_ID", "r")
        assert repr(pipeline.execute()) == "<Run 'r' succeeded>"
        assert project.read("marks") == "a\n"
