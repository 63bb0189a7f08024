"""The options of steps and pipelines, and the errors for invalid ones."""

from __future__ import annotations

import inspect
import json
from collections.abc import Callable
from typing import Any

import pytest

import dagmar
import dagmar.sdk
from dagmar import (
    Parallel,
    Pipeline,
    PipelineError,
    PythonTask,
    RunFailed,
    Section,
    ShellTask,
    Step,
    Stub,
)
from dagmar.authoring.options import option_names
from dagmar.compat.steps import NotebookOptions, ShellOptions
from harness import Project

NESTINGS: dict[str, Callable[[Pipeline], Step]] = {
    "section": lambda inner: Section("s", inner),
    "branch": lambda inner: Parallel("p", {"b": inner}),
    "handler": lambda inner: Stub("h", on_failure=inner),
}


def test_every_exported_name_exists() -> None:
    for name in dagmar.__all__:
        assert getattr(dagmar.sdk, name) is getattr(dagmar, name)


def test_import_does_not_load_the_pipeline_classes(project: Project) -> None:
    modules = project.python("-c", "import dagmar, sys; print(*sys.modules)").stdout.split()
    assert not {"dagmar.compat.steps", "dagmar.client.runs", "inspect", "subprocess", "hashlib"} & {
        *modules
    }


def test_options_can_be_assigned_as_attributes() -> None:
    step: Any = ShellTask("a", "true", timeout="1s")
    step.timeout, step.returns = "2s", "x"
    keys = Pipeline(step).document()["steps"]["a"]
    assert (keys["timeout"], keys["returns"]) == ("2s", ["x"])


def test_the_option_parameters_is_the_key_with() -> None:
    step = PythonTask("a", "json:dumps", parameters={"obj": "$rows"})
    keys = Pipeline(step).document()["steps"]["a"]
    assert keys["with"] == {"obj": "$rows"}
    assert "parameters" not in keys


def test_every_kind_of_step_takes_a_description() -> None:
    steps = [
        ShellTask("shell", "true", description="shell"),
        PythonTask("python", "json:dumps", description="python"),
        Parallel("parallel", {"b": Stub("inner")}, description="parallel"),
        dagmar.Approval("approval", description="approval"),
        Stub("stub", description="stub"),
        dagmar.Success("end", description="end"),
    ]
    document = Pipeline(steps).document()["steps"]
    assert [document[step.name]["description"] for step in steps] == [step.name for step in steps]


def test_a_matrix_keeps_the_order_of_its_keys() -> None:
    matrix: dict[str, Any] = {"rate": "$rates", "depth": range(2)}
    step = dagmar.Map("m", Stub("a"), matrix=matrix, allow_failures=0)
    keys = Pipeline(step).document()["steps"]["m"]
    assert list(keys["matrix"].items()) == [("rate", "$rates"), ("depth", [0, 1])]
    assert keys["allow_failures"] == 0
    assert "iterate_on" not in keys


def test_a_pipeline_sets_the_defaults_of_cache_and_trace() -> None:
    document = Pipeline([Stub("a")], cache={"ttl": "1d"}, trace=True).document()
    assert (document["cache"], document["trace"]) == ({"ttl": "1d"}, True)
    assert not {"cache", "trace"} & Pipeline([Stub("a")]).document().keys()


def test_warm_steps_can_be_turned_off() -> None:
    assert Pipeline([Stub("a")], warm=False).document()["warm"] is False
    assert "warm" not in Pipeline([Stub("a")]).document()


def test_compiler_error_points_at_the_step(project: Project) -> None:
    project.write(
        "p.py",
        """\
        from dagmar import Pipeline, ShellTask

        Pipeline([
            ShellTask("a", "ls"),
            ShellTask("b",
                "ls", timeout="5 moons"),
        ]).run()
        """,
    )
    result = project.python("p.py", check=False)
    assert (result.returncode, result.stdout) == (1, "")
    [line] = [line for line in result.stderr.splitlines() if line.startswith("dagmar.")]
    assert line.startswith("dagmar.PipelineError: p.py:5: error[E0120]: `timeout` ")
    assert line.endswith('found "5 moons"')


def test_compiler_error_points_at_the_pipeline(project: Project) -> None:
    project.write(
        "p.py",
        """\
        from dagmar import *


        Pipeline(
            [ShellTask("a", "ls")],

            time_limit="banana",
        ).run()
        """,
    )
    assert "p.py:4: error[E0120]: `time_limit` " in project.python("p.py", check=False).stderr


@pytest.mark.usefixtures("project")
@pytest.mark.parametrize(
    ("mistake", "pattern"),
    [
        (
            lambda: Pipeline([Stub("a"), Stub("a")]).run(),
            r"two steps are named `a`: at (\S+/test_definitions.py:\d+) and at \1;",
        ),
        (
            lambda: Pipeline([Stub("a", terminate_with_success=True), Stub("b")]).run(),
            r"`b` at (\S+) can never run, because `a` at \1 ends the pipeline;",
        ),
        (lambda: Pipeline([Stub("a")] * 2).to_yaml(), "the step `a` at .* is listed 2 times"),
        (lambda: PythonTask("a", lambda: 1), "a step cannot import a lambda;"),
        (
            lambda: ShellTask("a", "ls", timout=1),  # type: ignore[call-arg]
            "ShellTask has no option `timout`; did you mean `timeout`",
        ),
        (
            lambda: ShellTask("a", "ls", retries=1),  # type: ignore[call-arg]
            "ShellTask has no option `retries`; did you mean `retry`",
        ),
        (
            lambda: Pipeline([Stub("a")]).run(parameters={"x": {1}}),
            r"\{1\} is not valid in a pipeline;",
        ),
        (
            lambda: Pipeline([Stub("a")], parameters={"x": {2}}).to_yaml(),
            r"\{2\} is not valid in a pipeline;",
        ),
        (
            lambda: Pipeline([ShellTask("a", "ls", timeout="5 moons")]).compile("a.graph"),
            r'error\[E0120\]: `timeout` .*, found "5 moons"',
        ),
    ],
)
def test_definition_errors_share_one_type(mistake: Callable[[], object], pattern: str) -> None:
    with pytest.raises(PipelineError, match=f"^{pattern}") as caught:
        mistake()
    assert all(isinstance(caught.value, base) for base in (dagmar.Error, ValueError, TypeError))


@pytest.mark.usefixtures("project")
@pytest.mark.parametrize("nesting", ["section", "branch"])
def test_time_limit_of_a_nested_pipeline_applies(nesting: str) -> None:
    inner = Pipeline([ShellTask("slow", "sleep 60")], time_limit="50ms")
    with pytest.raises(RunFailed) as caught:
        Pipeline([NESTINGS[nesting](inner)]).run()
    assert caught.value.run.status == "failed"


def test_time_limit_of_a_handler_is_rejected() -> None:
    handler = NESTINGS["handler"](Pipeline([Stub("a")], time_limit="50ms"))
    advice = "`time_limit` has no effect; set a `timeout` on each of its steps$"
    with pytest.raises(PipelineError, match=advice):
        Pipeline([handler]).run()


@pytest.mark.parametrize("nesting", NESTINGS)
@pytest.mark.parametrize(
    ("option", "advice"),
    [
        (
            "parameters",
            "declare them on the top-level pipeline, or use `Section(…, parameters={…})`",
        ),
        ("env", "set it on its steps or on the top-level pipeline"),
    ],
)
def test_top_level_options_are_rejected_when_nested(nesting: str, option: str, advice: str) -> None:
    options: dict[str, Any] = {option: {"x": 1}}
    with pytest.raises(PipelineError) as caught:
        Pipeline([NESTINGS[nesting](Pipeline([Stub("a")], **options))]).run()
    assert str(caught.value).endswith(f"where `{option}` has no effect; {advice}")


@pytest.mark.parametrize(
    ("definition", "class_name"),
    [
        ("task", None),
        ("pipeline", "Pipeline"),
        ("map", "Map"),
        ("parallel", "Parallel"),
        ("conditional", "Conditional"),
        ("loop", "Loop"),
        ("use", "Section"),
        ("file", "Section"),
        ("approval", "Approval"),
    ],
)
def test_sdk_covers_the_schema(project: Project, definition: str, class_name: str | None) -> None:
    expressed_differently = {"type", "command", "command_type", "executor_config", "sections"}
    expressed_differently |= {"max_time", "use", "from", "with", "dag_definition"}
    # These belong to the decorators; the classes always convert values, as their ancestors do.
    expressed_differently |= {"reuse", "convert_values", "result", "calls", "fill"}
    if class_name is None:
        supported = {*option_names(NotebookOptions), *option_names(ShellOptions)}
    else:
        cls = getattr(dagmar, class_name)
        supported = {
            *inspect.signature(cls).parameters,
            *option_names(getattr(cls, "options", cls)),
        }
    schema = json.loads(project.dagmar("compile", "--schema").stdout)
    keys = set(schema["definitions"][definition]["properties"])
    assert keys - supported - expressed_differently == set()
