"""`.run()` on a dynamic function."""

from __future__ import annotations

import pytest

import dagmar as dg
from harness import Project
from test_by_value import cells

FIT = """
@dg.task
def fit(rate):
    return 1 / rate
"""

TUNE = """
@dg.dynamic
async def tune(rate: float, scale: int = 2, **labels):
    return [scale * await fit(rate), labels]
"""


def write_program(project: Project, main: str) -> None:
    project.write("flow.py", f"import dagmar as dg\n{FIT}{TUNE}\n{main}\n")


@pytest.mark.parametrize("options", ["", "inline=True"])
def test_it_takes_arguments_and_options(project: Project, options: str) -> None:
    # Without a guard, steps reach this call too.
    write_program(project, f"tune.run(0.5, team='a', run_id='r', {options})")
    project.python("flow.py")
    run = dg.Run("r")
    assert run.result == [4.0, {"team": "a"}]
    assert run.parameters == {"rate": 0.5, "scale": 2, "team": "a"}


def test_it_runs_on_a_cluster(project: Project, cluster: str) -> None:
    write_program(project, f"print(tune.run(0.5, on={cluster!r}, logs=False).result)")
    assert project.python("flow.py").stdout == "[4.0, {}]\n"


def test_a_retry_loads_it_from_its_file(project: Project) -> None:
    write_program(project, "tune.run(0.0, run_id='r')")
    assert project.python("flow.py", check=False).returncode == 1
    project.write("flow.py", project.read("flow.py").replace("1 / rate", "1 + rate"))
    assert "no pipeline file" not in project.dagmar("retry", "r").stderr
    assert dg.Run("r").result == [2.0, {}]


@pytest.mark.parametrize("run", ["dg.Run('r')", "dg.runs(tune)[0]"])
def test_a_retry_in_a_notebook_takes_the_current_cells(project: Project, run: str) -> None:
    output = cells(
        project,
        "import contextlib, dagmar as dg",
        FIT,
        TUNE,
        "with contextlib.suppress(dg.RunFailed): tune.run(0.0, run_id='r')",
        TUNE.replace("fit(rate)", "fit(rate + 4)"),
        f"print({run}.retry().result)",
    )
    assert output.endswith("[0.5, {}]\n")


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        ("", "needs a value for `rate`"),
        ("1, 2, 3", "got too many positional arguments"),
        ("1, rate=2", "got multiple values for `rate`"),
    ],
)
def test_wrong_arguments_are_refused(project: Project, arguments: str, problem: str) -> None:
    write_program(project, f"tune.run({arguments})")
    assert f"`tune.run()` {problem}" in project.python("flow.py", check=False).stderr
