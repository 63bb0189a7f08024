"""Running a `@pipeline`, and reading, comparing and displaying its results."""

from __future__ import annotations

import json
import re
import sys
import tracemalloc
from pathlib import Path
from typing import Any

import pytest

import dagmar as dg
from harness import Project


def html(subject: Any) -> str:
    bundle = subject._repr_mimebundle_()
    assert "text/html" in bundle, bundle
    return str(bundle["text/html"])


class TestArguments:
    def test_parameters_win_over_options(self, sweep: Any) -> None:
        run = sweep.train.run([1], tag="parameter", run_id="r", options={"tag": "option"})
        assert (run.id, run.tag, run.status) == ("r", "option", "succeeded")
        assert run.parameters == {"Cs": [1], "tag": "parameter"}

    @pytest.mark.parametrize(
        ("keywords", "message"),
        [
            ({"cs": [1]}, "has no parameter or option `cs`; did you mean `Cs`?"),
            ({"Cs": [1], "isolate": True}, "option `isolate`; did you mean `isolated`?"),
            ({}, "needs a value for `Cs`"),
        ],
    )
    def test_mistakes_name_the_line(
        self, project: Project, sweep: Any, keywords: dict[str, Any], message: str
    ) -> None:
        pattern = rf"test_results\.py:\d+: `train\.run\(\)` .*{re.escape(message)}"
        with pytest.raises(dg.PipelineError, match=pattern):
            sweep.train.run(**keywords)
        assert not (project / ".dagmar").exists()


def test_output_is_shown_by_default(sweep: Any, capsys: pytest.CaptureFixture[str]) -> None:
    sweep.train.run(Cs=[1])
    assert capsys.readouterr().out == "load | loading\n"
    sweep.train.run(Cs=[1], logs=False)
    assert capsys.readouterr().out == ""


def test_steps_and_items(sweep: Any) -> None:
    run = sweep.train.submit(Cs=[1, -1, 2])
    assert run.result == run["best"].result == sweep.Trial(2, 12)
    assert [step.path for step in run.steps] == ["load", "fit", "best"]
    assert run["load"].logs == "loading\n"

    fit = run["fit"]
    assert [item.status for item in fit] == ["succeeded", "failed", "succeeded"]
    assert fit.result == [sweep.Trial(1, 6), sweep.Trial(2, 12)]
    assert fit[-1].arguments == run["fit[2].fit"].arguments == {"C": 2, "rows": {0: [1, 2, 3]}}
    assert [(it.number, it.status, it.message) for it in fit[1].attempts] == [
        (1, "failed", "exit 1")
    ]
    assert fit.duration >= fit[0].duration == fit[0].attempts[0].duration
    with pytest.raises(dg.Error, match=r"(?s)has no result.*ValueError: C must not be"):
        _ = fit[1].result
    with pytest.raises(KeyError, match="did you mean `fit`"):
        run["fitt"]


def test_a_pipeline_without_a_result_has_steps(sweep: Any) -> None:
    @dg.pipeline
    def flow() -> None:
        sweep.load()

    run = flow.run()
    assert (run.result, run["load"].result) == (None, {0: [1, 2, 3]})


def test_metrics_are_separate_for_each_item(sweep: Any) -> None:
    run = sweep.train.run(Cs=[1, 4])
    assert run.metrics == {"loss": {"fit[0].fit": 0.5, "fit[1].fit": 2}, "trials": 2}
    assert run["fit"][1].metrics == {"loss": 2}
    history = run["fit"].history()
    assert history[["C", "metric", "step", "value"]].to_numpy().tolist() == [
        [1, "loss", 1, 1],
        [1, "loss", 2, 0.5],
        [4, "loss", 1, 4],
        [4, "loss", 2, 2],
    ]


def test_data_frames(sweep: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    run = sweep.train.run(Cs=[1, -1, 4])
    items = run["fit"].to_pandas()
    assert list(items) == ["C", "rows", "status", "duration", "attempt", "loss", "score"]
    assert items[["C", "status", "loss", "score"]].fillna(0).to_numpy().tolist() == [
        [1, "succeeded", 0.5, 6],
        [-1, "failed", 0, 0],
        [4, "succeeded", 2, 24],
    ]
    assert run.to_pandas().loc["best", "score"] == 24

    monkeypatch.setitem(sys.modules, "pandas", None)
    with pytest.raises(dg.Error, match="pip install pandas"):
        run.to_pandas()


def test_runs_are_listed_and_compared(project: Project, sweep: Any) -> None:
    sweep.train.run(Cs=[1], run_id="a")
    with pytest.raises(dg.RunFailed):
        sweep.train.run(Cs=[-1, -2], run_id="b")
    sweep.train.run(Cs=[2], run_id="c", options={"tag": "new"})
    project.run("steps: {a: {type: stub}}", run_id="d")

    def ids(*args: Any, **filters: Any) -> str:
        return "".join(run.id for run in dg.runs(*args, **filters))

    assert (ids(), ids(limit=1), ids("train"), ids(tag="new")) == ("dcba", "d", "cba", "c")
    frame = dg.runs(sweep.train, status="succeeded").to_pandas()
    assert frame[["Cs", "score"]].to_dict("index") == {
        "c": {"Cs": [2], "score": 12},
        "a": {"Cs": [1], "score": 6},
    }
    assert ">failed<" in html(dg.runs())


def test_a_failure_shows_its_exception(sweep: Any) -> None:
    with pytest.raises(dg.RunFailed) as caught:
        sweep.train.run(Cs=[-1, -1], run_id="r")
    assert re.fullmatch(
        r"r failed: `fit\[\d\]\.fit` \(exit 1\).*\n  ValueError: C must not be <b>-1.*",
        str(caught.value),
    )
    # This prints nothing, so the exception has the traceback.
    with pytest.raises(dg.RunFailed, match=r"(?s)in fit\n.*ValueError: C must not be"):
        _ = dg.Run("r").result


@pytest.mark.parametrize("options", ["", "logs=False", "on={cluster!r}"])
def test_a_traceback_is_printed_once(project: Project, cluster: str, options: str) -> None:
    program = f"""
        import dagmar as dg

        @dg.task
        def divide() -> float:
            return 1 / 0

        @dg.pipeline
        def flow() -> float:
            return divide()

        if __name__ == "__main__":
            flow.run({options.format(cluster=cluster)})
    """
    project.write("flow.py", program)
    result = project.python("flow.py", check=False)
    assert (result.stdout + result.stderr).count("return 1 / 0") == 1
    assert result.stderr.endswith("ZeroDivisionError: division by zero\n")


@pytest.mark.parametrize("is_remote", [False, True])
def test_results_are_downloaded(
    project: Project,
    sweep: Any,
    request: pytest.FixtureRequest,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    is_remote: bool,
) -> None:
    on = request.getfixturevalue("cluster") if is_remote else ""
    project.write("input.txt", "text")
    run = sweep.optional.run(dg.File("input.txt"), on=on)
    trained = sweep.train.run(Cs=[1], on=on)
    monkeypatch.chdir(tmp_path)

    file, numbers = run.result["both"]
    assert (file.read_text(), numbers) == ("text", list(range(5000)))
    assert run.result["score"] is run["fit"].result is None
    assert trained.result == sweep.Trial(1, 6)


def test_displays_escape_and_never_raise(sweep: Any) -> None:
    run = sweep.train.run(Cs=[1, -1], tag="<script>", options={"tag": "<script>"})
    for text in (html(run), html(run["fit"]), html(run["fit"][1])):
        assert "C must not be &lt;b&gt;-1" in text
        assert "<script>" not in text
    assert "&lt;script&gt;" in html(run)
    assert ">best<" in sweep.train._repr_mimebundle_()["image/svg+xml"]
    assert "cannot be displayed" in dg.Run("missing")._repr_mimebundle_()["text/plain"]


def test_an_unguarded_script_in_another_directory_runs_once(project: Project) -> None:
    project.write(
        "jobs/flow.py",
        """
        import dagmar as dg

        @dg.task
        def double(x: int) -> int:
            return 2 * x

        @dg.pipeline
        def flow(x: int):
            return double(x)

        print(flow.run(x=2).result, len(dg.runs()))
        """,
    )
    assert project.python("jobs/flow.py").stdout == "4 1\n"


def test_a_pipeline_runs_in_a_subdirectory(
    project: Project, sweep: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    (project / "notebooks").mkdir()
    monkeypatch.chdir("notebooks")
    assert sweep.train.run(Cs=[1]).result == sweep.Trial(1, 6)


def test_retry_uses_the_definitions_of_the_process(sweep: Any) -> None:
    settings = {"C": -1.0}

    @dg.pipeline
    def flow() -> Any:
        return sweep.fit(settings["C"], sweep.load())

    with pytest.raises(dg.RunFailed) as caught:
        flow.run()
    settings["C"] = 2.0
    run = caught.value.run.retry()
    assert (run.result, len(run["load"].attempts)) == (sweep.Trial(2, 12), 1)


def test_a_listed_run_is_retried_with_the_definitions_of_the_process(
    project: Project, capsys: pytest.CaptureFixture[str]
) -> None:
    project.write("rows.txt", "abc")
    divisor = [0]

    @dg.task
    def divide(rows: dg.File, limit: float, n: int, by: int) -> Any:
        print("dividing by", by)
        return len(rows.read_text()) * n / by, limit

    @dg.pipeline
    def flow(rows: dg.File, limit: float, n: int = 1) -> Any:
        return divide(rows, limit, n, divisor[0])

    with pytest.raises(dg.RunFailed):
        flow.run("rows.txt", float("inf"), n=4)
    assert "dividing by 0" in capsys.readouterr().out
    divisor[0] = 2
    assert dg.runs(flow)[:1][0].retry().result == (6, float("inf"))
    output = capsys.readouterr().out
    assert "dividing by 2" in output
    assert "dividing by 0" not in output


def test_a_retry_with_recorded_definitions_says_so(
    sweep: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    dg.pipeline(lambda: [sweep.load()], name="flow").run(run_id="r")
    dg.Run("r").retry("load")
    assert "it is retried with its recorded pipeline" in capsys.readouterr().err


def test_the_result_of_an_ended_run_is_read_silently(
    sweep: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    sweep.train.run(Cs=[1], run_id="r")
    capsys.readouterr()
    assert dg.runs(sweep.train)[0].result == dg.Run("r").result == sweep.Trial(1, 6)
    assert capsys.readouterr() == ("", "")


def test_the_cli_shows_a_tuple(project: Project) -> None:
    same = dg.task(lambda x: x, name="same")
    flow = dg.pipeline(lambda n: (same([1, 2, 3]), (n, "a")), name="flow")
    assert flow.run(0.9, run_id="r").result == ([1, 2, 3], (0.9, "a"))
    assert '[[1, 2, 3], [0.9, "a"]]' in project.dagmar("show", "r").stdout


def test_a_pipeline_is_exported(project: Project, sweep: Any) -> None:
    store = project / ".store"
    store.mkdir()
    project.write("argo.yaml", f"executor: {{type: argo, image: x, store: 'file://{store}'}}")
    flow = dg.pipeline(lambda C: sweep.fit(C, sweep.load()), name="flow")
    exported: Any = flow.run(C=1.0, config="argo.yaml")
    assert "Workflow" in exported.file.read_text()
    assert "command: sweep:fit" in sweep.train.to_yaml()
    sweep.train.compile("train.graph")
    assert (project / "train.graph").is_file()


def test_the_result_is_read_without_the_records_of_items(project: Project) -> None:
    def flow() -> Any:
        return dg.task(lambda x: -x, name="negate", reuse=True).map(range(500))

    pipeline = dg.pipeline(flow)
    # The first run imports the client.
    log_bytes = len(json.dumps(pipeline.run().log))
    tracemalloc.start()
    try:
        run = pipeline.run()
        assert run.result == dg.Run(run.id).result == [-x for x in range(500)]
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < log_bytes
    assert run["negate"][499].result == -499


def test_the_result_of_a_loop_is_its_state(project: Project) -> None:
    def flow() -> Any:
        double = dg.task(lambda x: 2 * x, name="double")
        is_large = dg.task(lambda x: x > 10, name="is_large")
        return dg.loop(double, 3, until=is_large, max_iterations=5)

    run = dg.pipeline(flow).run()

    assert run["loop"].result == run.result == flow() == 12
    assert [iteration.result for iteration in run["loop"]] == [6, 12]
