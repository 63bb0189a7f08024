"""A `try` around a task must not be ignored."""

from __future__ import annotations

import runpy
import textwrap
from typing import Any

import pytest

import dagmar as dg
from harness import Project

PROGRAM = """
import contextlib
import dagmar as dg

@dg.task
def risky():
    raise ValueError("no")

def careful():
    try:
        return risky()
    except Exception:
        return 0

@contextlib.contextmanager
def quietly():
    try:
        yield
    except ValueError:
        pass

@dg.{decorator}
def body():
{body}

@dg.pipeline
def flow():
    return body()
"""

IGNORED = [
    "try:\n    return risky()\nexcept Exception:\n    return 0",
    "try:\n    return [risky() for _ in range(2)]\nexcept ValueError:\n    return 0",
    "try:\n    risky()\nfinally:\n    risky()",
    "return careful()",
    "return dg.cond(True, careful)",
    "with contextlib.suppress(ValueError):\n    risky()",
    "with quietly():\n    risky()",
]


def load(project: Project, decorator: str, body: str) -> Any:
    text = PROGRAM.format(decorator=decorator, body=textwrap.indent(body, "    "))
    project.write("flow.py", text)
    return runpy.run_path(str(project / "flow.py"))["flow"]


@pytest.mark.parametrize("body", IGNORED)
def test_a_handler_around_a_task_is_refused(project: Project, body: str) -> None:
    with pytest.raises(dg.PipelineError, match=r"flow.py:\d+: this .*`@dg.dynamic`"):
        load(project, "pipeline", body).define({}, inline=True)


def test_a_handler_for_other_code_is_told_to_use_else(project: Project) -> None:
    body = "try:\n    import json\n    return risky()\nexcept ImportError:\n    return 0"
    with pytest.raises(dg.PipelineError, match="move the task out of the `try`, into `else`"):
        load(project, "pipeline", body).define({}, inline=True)


@pytest.mark.parametrize(
    "body",
    [
        "try:\n    int('x')\nexcept ValueError:\n    risky()",
        "try:\n    int('1')\nexcept ValueError:\n    pass\nelse:\n    risky()",
        "try:\n    risky()\nfinally:\n    print('built')",
        "try:\n    risky(1)\nexcept dg.PipelineError:\n    risky()",
        "with contextlib.suppress(ValueError):\n    int('x')\nrisky()",
    ],
)
def test_a_handler_around_other_code_is_allowed(project: Project, body: str) -> None:
    flow = load(project, "pipeline", body)
    try:
        flow.define({}, inline=True)
    except OSError:
        pytest.fail("a `try` of the program that builds the pipeline does not count")


def test_a_dynamic_function_must_wait_for_its_handler(project: Project) -> None:
    load(project, "dynamic", IGNORED[0])
    project.dagmar("run", "flow.py:flow", "--run-id", "r", expect=1)
    assert "the function does not wait" in project.logs("body")

    load(project, "dynamic", IGNORED[0].replace("risky()", "risky().result()"))
    assert "result 0" in project.dagmar("run", "flow.py:flow").stdout
