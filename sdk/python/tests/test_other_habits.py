"""What users of Ray and Metaflow write first fails with an error that says what to write."""

from __future__ import annotations

import re
import runpy
import textwrap
from pathlib import Path

import pytest

import dagmar as dg
from harness import Project

PIPELINE = """
import dagmar as dg

@dg.task
def deploy(score=0):
    return score

@dg.task
class Counter:
    def add(self): ...
    def __call__(self): ...

@dg.pipeline
def flow(score: float):
    earlier = deploy()
"""


def define(directory: Path, body: str) -> None:
    file = directory / "flow.py"
    file.write_text(PIPELINE + textwrap.indent(body, "    "))
    runpy.run_path(str(file))["flow"].define({}, inline=True)


@pytest.mark.parametrize(
    ("body", "advice"),
    [
        ("if score > 0.8: deploy()", "dg.cond(condition, lambda: ..., lambda: ...)"),
        ("dg.cond(score > 0.8, deploy(score))", "write `lambda: deploy(score)`"),
        ("dg.cond(score > 0.8, 1, otherwise=deploy() + 1)", "write `lambda: deploy() + 1`"),
        ("dg.catch(lambda: deploy(1), deploy.map([2]))", "write `lambda: deploy.map([2])`"),
        ("with dg.when(score > 0.8):\n return deploy(1)\nreturn 2", "write `return dg.cond("),
        ("dg.task(catch=True)", "write `dg.catch(lambda:"),
        ("dg.wait([earlier], num_returns=1)", "asyncio.as_completed(calls)"),
        ("Counter().add()", "not an actor"),
        ("dg.get([earlier])", "call.result() for call in calls"),
    ],
)
def test_a_pipeline_is_refused_with_advice(tmp_path: Path, body: str, advice: str) -> None:
    with pytest.raises((dg.PipelineError, AttributeError), match=re.escape(advice)):
        define(tmp_path, body)


@pytest.mark.parametrize(
    "body",
    [
        "dg.cond(deploy(1) > 0.8, lambda: deploy(2), earlier)",
        "dg.cond(condition=deploy(1) > 0.8, then=deploy, otherwise=max(1, 2))",
        "with dg.when(score > 0.8):\n return deploy(1)",
    ],
)
def test_a_branch_that_runs_only_if_it_is_taken_is_accepted(tmp_path: Path, body: str) -> None:
    define(tmp_path, body)


@pytest.mark.parametrize("decorator", ["@dg.catch", "@dg.catch(var='error')"])
def test_catch_is_refused_as_a_decorator(decorator: str) -> None:
    with pytest.raises(dg.PipelineError, match="is not a decorator"):
        exec(f"{decorator}\ndef fetch(): ...")


def test_the_advice_for_ray_wait_works(project: Project) -> None:
    program = """
        import asyncio, dagmar as dg

        @dg.task
        def double(number): return 2 * number

        @dg.dynamic
        async def total():
            calls = [double(number) for number in (1, 2, 3)]
            return sorted([await call for call in asyncio.as_completed(calls)])

        @dg.pipeline
        def flow(): return total()

        print(flow.run().result)
    """
    project.write("flow.py", program)
    assert project.python("flow.py").stdout == "[2, 4, 6]\n"


def unwrapped(report: str) -> str:
    """Joins the lines in which a report quotes the output of a failed step."""
    return report.replace("\n  | ", " ")


def test_a_task_that_asks_for_the_result_of_a_task_is_told_about_dynamic(project: Project) -> None:
    program = """
        import dagmar as dg

        @dg.task
        def inner(): return 1

        @dg.task
        def outer(): return inner().result()

        @dg.pipeline
        def flow(): return outer()

        flow.run(logs=False)
    """
    project.write("flow.py", program)
    stderr = project.python("flow.py", check=False).stderr
    assert "AttributeError: 'int' object has no attribute 'result'" in stderr
    assert "give the calling function `@dg.dynamic`" in unwrapped(stderr)


def test_a_step_that_misses_a_file_is_told_what_travels(project: Project, cluster: str) -> None:
    program = f"""
        import dagmar as dg

        @dg.task
        def load(): return open("data.csv").read()

        @dg.pipeline
        def flow(): return load()

        flow.run(on={cluster!r}, logs=False)
    """
    project.write("flow.py", program)
    project.write("data.csv", "1,2")
    project.write(".gitignore", "data.csv")
    stderr = project.python("flow.py", check=False).stderr
    assert "data.csv\n  if a step reads one of these, pass it as a parameter" in stderr
    assert "return dg.File(path)" in unwrapped(stderr)


def test_a_variable_that_stays_behind_is_named(project: Project, cluster: str) -> None:
    program = f"""
        import os, dagmar as dg

        def stage(): return os.getenv("STAGE", "dev")

        @dg.task(env={{"REGION": "south"}})
        def target(): return stage(), os.environ["REGION"], os.getenv("UNSET")

        @dg.dynamic
        def search(): return target().result(), os.environ.get("DEPTH")

        @dg.pipeline
        def flow(): return search()

        flow.run(on={cluster!r})
    """
    project.write("flow.py", program)
    variables = {"STAGE": "prod", "REGION": "north", "DEPTH": "2"}
    stderr = project.python("flow.py", env=variables).stderr
    assert re.findall(r'pass_env=\["(\w+)"\]', stderr) == ["DEPTH", "STAGE"]
