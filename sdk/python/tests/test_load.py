"""The loader with which the CLI reads programs. `tests/it/sdk/programs.rs` tests the commands."""

from __future__ import annotations

import dataclasses
import datetime
import enum
import json
from inspect import Parameter
from typing import Any, Literal

import pytest

import dagmar as dg
from dagmar.client import text_arguments
from harness import SDK, Project

FLOW = """
    import dagmar as dg

    @dg.task
    def double(n: int) -> int:
        return 2 * n

    @dg.pipeline
    def inner(n: int):
        return double(n)

    def twice(n):
        return inner(inner(n))

    @dg.pipeline
    def outer(n: int = 1):
        return twice(n)
"""


def load(project: Project, file: str, **request: Any) -> Any:
    defaults = {"name": "", "module": "", "search_path": None, "directory": ""}
    request = {"parameters": {}, "pickled": [], "inherited": [], "variables": {}, **request}
    project.write(".exchange/request.json", json.dumps({**defaults, "file": file, **request}))
    project.python(SDK / "src/dagmar/client/load.py", ".exchange", env={"PYTHONPATH": ""})
    reply = json.loads(project.read(".exchange/reply.json"))
    if "document" in reply:
        reply["document"] = reply["document"].partition("\n# dagmar-imports: ")[0]
    return reply


def imports(reply: Any) -> tuple[str, str | None]:
    """How the first step finds its function."""
    document = json.loads(reply["document"])
    step = next(iter(document["steps"].values()))
    env = {**document.get("env", {}), **step.get("env", {})}
    return step["command"], env.get("DAGMAR_PYTHONPATH")


def test_the_default_is_the_pipeline_that_no_other_calls(project: Project) -> None:
    project.write("flow.py", FLOW + "\n    print('noise')\n    outer.run()\n    raise ValueError")
    assert load(project, "flow.py")["name"] == "outer"
    assert load(project, "flow.py", name="inner")["name"] == "inner"
    assert "did you mean `outer`" in load(project, "flow.py", name="outr")["error"]["message"]

    project.write("flow.py", FLOW.replace("return twice(n)", "return double(n)"))
    assert load(project, "flow.py")["error"]["details"] == ["flow.py:inner", "flow.py:outer"]


@pytest.mark.parametrize(
    ("file", "expected"),
    [
        ("my-flow.py", ("my-flow:double", None)),
        ("jobs/flow.py", ("flow:double", "jobs")),
        ("jobs/json.py", ("jobs.json:double", "jobs")),
        ("src/package/flow.py", ("package.flow:double", "src:src/package")),
    ],
)
def test_steps_can_import_the_program(project: Project, file: str, expected: Any) -> None:
    if "package" in file:
        project.write("src/package/__init__.py")
    project.write(file, FLOW)
    assert imports(load(project, file)) == expected


@pytest.mark.parametrize("recorded", [("flow", "package"), ("package.flow", "")])
def test_a_retry_imports_the_program_as_the_run_did(project: Project, recorded: Any) -> None:
    project.write("package/__init__.py")
    project.write("package/flow.py", FLOW)
    module, path = recorded
    reply = load(project, "package/flow.py", module=module, search_path=path)
    assert imports(reply) == (f"{module}:double", path or None)


TASKS = """
    import os, dagmar as dg
    MISSING = object()

    @dg.task(retry=2, env={"UNIT": "kg"})
    def fit(rate: float, /, depth: int = 3, seed=MISSING, **extra):
        assert os.environ["DAGMAR_ATTEMPT"] != "1" and seed is MISSING
        return f"{rate * depth} {os.environ['UNIT']} {extra}"

    @dg.task(env={"UNIT": "m"})
    class Scale:
        def __init__(self, factor: int):
            self.factor = factor

        async def __call__(self, value: int = 2):
            return f"{self.factor * value} {os.environ['UNIT']}"
"""


def test_a_task_keeps_its_options_and_its_result(project: Project) -> None:
    project.write("flow.py", TASKS)
    project.dagmar("run", "flow.py:fit", "-p", "rate=2", "-p", "tag=a", "--run-id", "r")
    assert dg.Run("r").result == "6.0 kg {'tag': 'a'}"

    project.write("flow.py", TASKS.replace("kg", "g"))
    project.dagmar("retry", "r", "--step", "fit")
    assert dg.Run("r").result == "6.0 g {'tag': 'a'}"

    project.dagmar("run", "flow.py:Scale", "-p", "factor=4", "--run-id", "class")
    assert dg.Run("class").result == "8 m"

    document = json.loads(load(project, "flow.py", name="fit")["document"])
    assert document["steps"]["fit"]["x-written-at"] == "flow.py:5"


@pytest.mark.parametrize(
    ("file", "module"),
    [("flow.py", "flow"), ("jobs/__init__.py", "jobs"), ("src/jobs/flow.py", "jobs.flow")],
)
def test_a_task_can_be_named_by_its_module(project: Project, file: str, module: str) -> None:
    project.write("src/jobs/__init__.py")
    project.write(file, TASKS)
    project.dagmar("run", f"{module}:Scale", "-p", "factor=4", "--run-id", "r")
    assert dg.Run("r").result == "8 m"


def test_a_plain_function_is_one_step_and_is_not_called(project: Project) -> None:
    project.write("flow.py", "class Pipeline: ...\ndef fit():\n    raise ValueError(Pipeline())")
    reply = load(project, "flow.py", name="fit")
    assert ("name" in reply, imports(reply)) == (False, ("flow:fit", None))


@pytest.mark.parametrize(
    "definition",
    [
        "main = dg.Pipeline([dg.Map('m', dg.Pipeline([hello]), iterate_on='a', iterate_as='b')])",
        "part = dg.Pipeline([hello])\nmain = dg.Pipeline([dg.Parallel('p', {'a': part})])",
        "def main():\n    return dg.Pipeline([hello])",
        "def main():\n    dg.Pipeline([hello]).execute()\n    raise ValueError",
    ],
)
def test_the_pipelines_of_the_ancestors_are_found(project: Project, definition: str) -> None:
    project.write("flow.py", f"import dagmar as dg\ndef hello(): ...\n{definition}\n")
    reply = load(project, "flow.py")
    assert reply["name"] == "main"
    assert "flow:hello" in reply["document"]


def test_an_exception_has_only_the_frames_of_the_user(project: Project) -> None:
    project.write("flow.py", "import helper\n")
    project.write("helper.py", "\nimport not_installed\n")
    project.write(".venv/bin/python")
    error = load(project, "flow.py")["error"]
    files = [line.split('"')[1] for line in error["details"] if line.startswith("  File")]
    assert files == [str(project / "flow.py"), str(project / "helper.py")]
    assert error["location"] == "helper.py:2"
    assert error["help"][0].startswith("source .venv/bin/activate")


def test_a_recorded_pickle_fits_any_type(project: Project) -> None:
    project.write("flow.py", FLOW)
    document = json.loads(load(project, "flow.py", pickled=["n"])["document"])
    assert document["parameters"]["n"]["type"] == "any"


class Size(enum.Enum):
    SMALL = 1
    LARGE = 2


@dataclasses.dataclass
class Settings:
    version: str
    day: datetime.date


def convert(hint: Any, text: str) -> Any:
    parameter = Parameter("x", Parameter.KEYWORD_ONLY, annotation=hint)
    try:
        json.loads(source := text)
    except ValueError:
        source = json.dumps(text)
    return text_arguments.convert(parameter, source, text, "-p")


@pytest.mark.parametrize(
    ("hint", "text", "expected"),
    [
        (str, "1.10", "1.10"),
        (str, "null", "null"),
        (str | None, "1.10", "1.10"),
        (str | None, "None", None),
        (int | str, "1", 1),
        (float, "1", 1.0),
        (bool, "True", True),
        (datetime.date, "2026-01-31", datetime.date(2026, 1, 31)),
        (Size, "LARGE", Size.LARGE),
        (Size, "2", Size.LARGE),
        (Literal["1.10", "2"], "1.10", "1.10"),
        (tuple[int, str], "1,2", (1, "2")),
        (list[float], "1,1e-3", [1.0, 0.001]),
        (list[float], "1", [1.0]),
        (list[str], "[1.10, 2]", ["1.10", "2"]),
        (list[dg.File], "a.csv, 2024", [dg.File("a.csv"), dg.File("2024")]),
        (dg.Dir, "s3://bucket/raw", dg.Dir("s3://bucket/raw")),
        (
            Settings,
            '{"version": 1.10, "day": "2026-01-31"}',
            Settings("1.10", datetime.date(2026, 1, 31)),
        ),
    ],
)
def test_text_is_converted_by_its_annotation(hint: Any, text: str, expected: Any) -> None:
    assert repr(convert(hint, text)) == repr(expected)


@pytest.mark.parametrize(
    ("hint", "text", "message"),
    [
        (int, "many", "x must be int, but -p gives 'many': it is not an integer"),
        (Size, "HUGE", "must be SMALL . LARGE"),
        (tuple[int, int], "1", "has 1 items instead of 2"),
        (Settings, '{"verison": 1}', "has the key `verison`"),
    ],
)
def test_text_of_another_type_is_refused(hint: Any, text: str, message: str) -> None:
    with pytest.raises(text_arguments.ConversionError, match=message):
        convert(hint, text)
