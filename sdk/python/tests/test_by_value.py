"""Functions and classes that a step cannot import."""

from __future__ import annotations

import sys
import textwrap

import pytest

from harness import Project

#: Runs its arguments as the cells of a notebook.
KERNEL = """
import sys
from IPython.core.interactiveshell import InteractiveShell
from traitlets.config import Config
cells = sys.argv[1:]
shell = InteractiveShell.instance(config=Config(HistoryManager={"hist_file": ":memory:"}))
shell.run_cell('''
import json
from dagmar.runtime import values
def send(name, value):
    with open(name, "w") as file:
        json.dump(values.Encoder("objects").encode(value, name), file)
''')
for cell in cells:
    shell.run_cell(cell, store_history=True).raise_error()
"""

DEFINITIONS = """
import dataclasses, enum, functools
import dagmar as dg
class Mode(enum.Enum):
    FAST = 1
@dataclasses.dataclass
class Trial:
    score: float
    mode: Mode
    def scaled(self):
        return self.score * FACTOR
@functools.lru_cache
def offset():
    return 1
@dg.task
def double(x):
    return 2 * x
@dg.task
class Scale:
    def __init__(self, by): self.by = by
    def __call__(self, x): return x * self.by
FACTOR = 10
def fit(x):
    if x in {"a", "b", "c"}:
        raise ValueError(x)
    return Trial(Scale(1)(double(x)) + offset(), Mode.FAST)
"""

#: A step without cloudpickle.
STEP = """
import json, sys
sys.modules["cloudpickle"] = None
from dagmar.runtime import values
def load(name):
    with open(name) as file:
        return values.decode(json.load(file), None)
"""


def cells(project: Project, *sources: str, seed: str = "1") -> str:
    return project.python("-c", KERNEL, *sources, env={"PYTHONHASHSEED": seed}).stdout


def test_equal_code_has_equal_bytes(project: Project) -> None:
    cells(project, DEFINITIONS, "send('first', fit)")
    moved = DEFINITIONS.replace("FACTOR = 10", "# Another line.\nFACTOR = 10")
    cells(project, "unrelated = 1", moved, "send('second', fit)", seed="2")
    cells(project, DEFINITIONS.replace("2 * x", "3 * x"), "send('third', fit)")
    assert project.read("first") == project.read("second") != project.read("third")


def test_class_keeps_its_identity_and_its_methods(project: Project) -> None:
    step = f"""{STEP}
trial = load("fit")(2)
with open("result", "w") as file:
    json.dump(values.Encoder("objects").encode(trial, "result"), file)
assert type(load("result")) is type(trial)
"""
    check = f"""
import subprocess, sys
send("fit", fit)
subprocess.run([sys.executable, "-c", {step!r}], check=True)
result = values.decode(json.load(open("result")), None)
FACTOR = 100
print(result == Trial(5, Mode.FAST), result.scaled())
"""
    assert cells(project, DEFINITIONS, check) == "True 500\n"


def test_traceback_shows_the_cell(project: Project) -> None:
    cells(project, DEFINITIONS, "send('fit', fit)")
    project.write("steps.py", f"{STEP}def fail(): load('fit')('a')")
    runner = "from dagmar.runtime.runner import main; main()"
    result = project.python("-c", runner, "function", "steps.fail", "", "text", check=False)
    assert "line 3, in fit\n    raise ValueError(x)\n" in result.stderr


def test_other_python_version_is_refused(project: Project) -> None:
    cells(project, "send('f', lambda: 1)")
    result = project.python("-c", f"{STEP}sys.version_info = (3, 99)\nload('f')", check=False)
    assert f"sent by value from Python 3.{sys.version_info[1]}, and cannot" in result.stderr


def test_missing_cloudpickle_is_explained(project: Project) -> None:
    program = f"{STEP}from dagmar.authoring.by_value import wrap\nwrap(lambda: 1)"
    assert "pip install 'cloudpickle>=3'" in project.python("-c", program, check=False).stderr


def test_class_of_a_script_keeps_its_identity(project: Project) -> None:
    script = """
        import json, subprocess, sys
        from dagmar.runtime import values

        class Config: pass

        def exchange(name, value=None):
            if value is None:
                return values.decode(json.load(open(name)), None)
            with open(name, "w") as file:
                json.dump(values.Encoder("objects").encode(value, name), file)

        def step():
            config, make = exchange("request")
            assert type(config) is type(make()) is Config
            exchange("reply", Config())

        if __name__ == "__main__":
            exchange("request", (Config(), lambda: Config()))
            subprocess.run([sys.executable, "-c", "import flow; flow.step()"], check=True)
            print(type(exchange("reply")) is Config, "flow" in sys.modules)
    """
    project.write("flow.py", textwrap.dedent(script))
    assert project.python("flow.py").stdout == "True False\n"


def test_pickling_an_instance_does_not_change_the_bytes_of_its_class(project: Project) -> None:
    cells(project, DEFINITIONS, "send('before', fit); send('result', fit(1)); send('after', fit)")
    assert project.read("before") == project.read("after")


def test_the_variable_that_cannot_be_pickled_is_named(project: Project) -> None:
    source = """
        import sqlite3, dagmar as dg
        con = sqlite3.connect(":memory:")
        def query(n): return query(n - 1) if n else [con.execute(it) for it in ["select 1"]]
        @dg.task
        def db(): return query(1)
        @dg.pipeline
        def flow(): return db()
        flow.run()
    """
    error = project.python("-c", textwrap.dedent(source), check=False).stderr
    assert "`db` of type function cannot be pickled" in error
    assert "`query` uses the global variable `con` of type Connection" in error
    assert "create that object inside the function" in error


@pytest.mark.parametrize("options", ["", "inline=True"])
def test_a_failed_run_is_retried_as_its_error_says(project: Project, options: str) -> None:
    task = "@dg.task\ndef fit():\n    return 1 / {}"
    failing = f"""
        try:
            run = flow.run({options})
        except Exception as error:
            message = "\\n".join([str(error), *getattr(error, "__notes__", [])])
    """
    output = cells(
        project,
        "import dagmar as dg",
        task.format(0),
        "@dg.pipeline\ndef flow():\n    return fit()",
        textwrap.dedent(failing),
        task.format(4),
        "exec(message.rpartition('after a fix: ')[2])",
        "print('result', run.result)",
    )
    assert output.endswith("result 0.25\n")
