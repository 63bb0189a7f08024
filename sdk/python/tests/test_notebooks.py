"""Notebooks as steps."""

import json
from typing import Any

import pytest

from harness import Project


def cell(source: str, tag: str = "") -> dict[str, Any]:
    return {"cell_type": "code", "metadata": {"tags": [tag]}, "source": source}


def notebook(*cells: dict[str, Any], **fields: Any) -> str:
    return json.dumps({"cells": cells, "metadata": {}, **fields})


def test_notebook_runs_once_with_injected_parameters(project: Project) -> None:
    cells = [
        cell("rows = 0", tag="parameters"),
        cell("open('ran', 'a').write('once')\ndouble = rows * 2"),
        cell("print({'printed': double + 1})", tag="magnus_output"),
    ]
    project.write("count.ipynb", notebook(*cells))
    project.run("""
        parameters: {rows: 3, lambda: 1}
        steps:
          count: {command_type: notebook, command: count.ipynb, returns: [double]}
          after: {command: 'echo $rows $double $printed', needs: [count]}
    """)
    assert project.logs("after") == "3 6 7\n"
    assert project.read("ran") == "once"
    assert "injected-parameters" in project.read("count_out.ipynb")


def test_secrets_are_masked_in_the_executed_notebook(project: Project) -> None:
    project.write(".env", "KEY=canary-71\n")
    source = "import os\nprint('it is', os.environ['KEY'])\nos.environ['KEY']"
    project.write("a.ipynb", notebook(cell(source)))
    project.run("""
        secrets: {type: dotenv}
        steps: {a: {command_type: notebook, command: a.ipynb, secrets: [KEY]}}
    """)
    executed = project.read("a_out.ipynb")
    assert "it is ***" in executed
    assert "canary" not in executed


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        ('{"cells": [', "line 1 column 12"),
        ('{"worksheets": []}', "it has no 'cells'"),
        (notebook({"cell_type": "code"}), "it has no 'source'"),
        ("[]", ""),
    ],
)
def test_invalid_notebook_fails_without_a_traceback(
    project: Project, content: str, reason: str
) -> None:
    project.write("a.ipynb", content)
    project.run("steps: {a: {command_type: notebook, command: a.ipynb}}", expect=1)
    output = project.logs("a")
    assert output.startswith("dagmar: `a.ipynb` is not a valid notebook: ")
    assert reason in output
    assert "Traceback" not in output


def test_plots_become_cell_outputs(project: Project) -> None:
    cells = [
        cell("import matplotlib.pyplot as plt\nplt.plot([1, 2]); plt.show()"),
        cell("%matplotlib inline\nplt.plot([2, 1])"),
    ]
    project.write("a.ipynb", notebook(*cells, nbformat_minor=5))
    project.run("""
        steps:
          a: {command_type: notebook, command: a.ipynb, notebook_output_path: out/a.ipynb}
    """)
    executed = project.read("out/a.ipynb")
    assert executed.count('"image/png"') == 2
    assert '"id": "injected-parameters' in executed
