"""An edit during a local run does not reach the modules that its program has imported."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest

import dagmar as dg
from harness import SDK, TIMEOUT_SECONDS, Project, wait_until

#: The item 1 waits for the file `go`, beside the project.
FLOW = """
import inspect, multiprocessing, os, subprocess, sys, time
import dagmar as dg
import tasks
from lib.pkg import model

@dg.task({options})
def fit(item):
    tasks.wait_if(item == 1)
    return {body}

@dg.pipeline
def sweep():
    return fit.map([0, 1, 2])

if __name__ == "__main__":
    sweep.run(run_id="r", jobs=1)
"""

TASKS = """
import multiprocessing, os, subprocess, sys, time
import dagmar as dg

def wait_if(condition):
    if condition:
        with open(os.environ["GATE"] + ".waiting", "w"):
            pass
        # With this `dir_fd`, the tracer does not make the file an input.
        while not os.access(os.environ["GATE"], os.F_OK, dir_fd=0x7FFFFFDA):
            time.sleep(0.01)

def rate():
    from lib.pkg import model
    return model.rate()

def in_pool(method):
    with multiprocessing.get_context(method).Pool(1) as pool:
        return pool.apply(rate)

def in_subprocess():
    code = "import tasks; print(tasks.rate())"
    return float(subprocess.check_output([sys.executable, "-c", code]))

@dg.task
def late(item):
    wait_if(item == 1)
    return rate()
"""

MODEL = "lib/pkg/model.py"
OLD, NEW = "def rate():\n    return 0.1\n", "def rate():\n    return 0.9\n"
#: Python's own bytecode hides an edit that keeps the size and the second of a file.
LONGER = NEW + "\n"
NOTICE = "Python steps kept the version with which this run started"
WARNING = "steps may have run other code than was recorded"


@pytest.fixture(autouse=True)
def _modules(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GATE", str(project / "../go"))
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)
    project.write("tasks.py", TASKS)
    project.write("lib/pkg/__init__.py")
    project.write(MODEL, OLD)


def write_flow(project: Project, body: str = "model.rate()", options: str = "") -> None:
    project.write("flow.py", FLOW.format(body=body, options=options))


def replace(project: Project, name: str, old: str, new: str) -> None:
    assert old in project.read(name)
    project.write(name, project.read(name).replace(old, new))


def start(project: Project, run: str = "r") -> subprocess.Popen[str]:
    return project.start("run", "flow.py", "--run-id", run, "--jobs", "1", log="../log")


def wait_for_item(project: Project, run: subprocess.Popen[str]) -> None:
    wait_until("an item waits", lambda: (project / "../go.waiting").exists() or run.poll())
    assert run.poll() is None, project.read("../log")


def run_with_edit(
    project: Project,
    edit: Callable[[], object] | None = None,
    run: subprocess.Popen[str] | None = None,
    expect: int = 0,
) -> str:
    """Returns the output of the run. By default, the edit is that of the model."""
    run = run or start(project)
    wait_for_item(project, run)
    if edit:
        edit()
    else:
        project.write(MODEL, NEW)
    project.write("../go")
    assert run.wait(TIMEOUT_SECONDS) == expect, project.read("../log")
    return project.read("../log")


def result(run: str = "r") -> Any:
    return dg.Run(run).result


def hits(project: Project, run: str) -> int:
    # All runs of a test start in the same way, because their variables are in the cache key.
    assert start(project, run).wait(TIMEOUT_SECONDS) == 0
    return json.dumps(project.run_log(run)).count('"cache": {"from":')


@pytest.mark.parametrize(
    ("body", "options"),
    [
        ("model.rate()", ""),
        ("model.rate()", "warm=False"),
        ("model.rate()", "trace=True"),
        ("tasks.in_pool('spawn')", ""),
        ("tasks.in_pool('forkserver')", ""),
        ("tasks.in_pool('spawn')", "reuse=True"),
        ("tasks.in_pool('spawn')", "trace=True"),
        ("tasks.in_subprocess()", ""),
        ("float(inspect.getsource(model.rate).split()[-1]) if item != 1 else 0.1", ""),
    ],
)
def test_every_item_runs_the_code_of_the_start(project: Project, body: str, options: str) -> None:
    write_flow(project, body, options)
    output = run_with_edit(project)
    assert result() == [0.1, 0.1, 0.1]
    assert f"{MODEL} changed; {NOTICE}" in output
    assert WARNING not in output
    assert "during the run" not in project.dagmar("show", "r").stdout


def test_the_script_itself_is_pinned(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    write_flow(project, "[0.1, __file__]")
    monkeypatch.setenv("PYTHONPATH", str(SDK / "src"))
    with subprocess.Popen([sys.executable, "flow.py"], text=True) as script:
        run_with_edit(project, lambda: replace(project, "flow.py", "0.1", "0.9"), script)
    assert result() == [[0.1, str(project / "flow.py")]] * 3


@pytest.mark.parametrize("options", ["", "reuse=True", "trace=True"])
def test_an_import_after_the_edit_in_a_running_process(project: Project, options: str) -> None:
    write_flow(project)
    replace(project, "flow.py", "fit.map([0, ", f"tasks.late.options({options}).map([")
    run_with_edit(project)
    assert result() == [0.1, 0.1]


def test_removed_modules_are_still_imported(project: Project) -> None:
    def remove() -> None:
        shutil.rmtree(project / "lib")
        (project / "flow.py").unlink()

    write_flow(project, "tasks.in_subprocess() + model.rate()")
    run_with_edit(project, remove)
    assert result() == [0.2, 0.2, 0.2]


def test_a_module_that_the_snapshot_lacks_is_pinned(project: Project) -> None:
    write_flow(project)
    project.write(".gitignore", "model.py")
    run_with_edit(project)
    assert result() == [0.1, 0.1, 0.1]


def test_a_module_that_only_a_task_imports_comes_from_the_disk(project: Project) -> None:
    write_flow(project, "tasks.rate()")
    replace(project, "flow.py", "from lib.pkg import model", "")
    assert WARNING in run_with_edit(project, lambda: project.write(MODEL, LONGER))
    assert result() == [0.1, 0.9, 0.9]


@pytest.mark.parametrize("is_last", [False, True])
def test_a_shell_step_reads_the_disk(project: Project, is_last: bool) -> None:
    write_flow(project)
    shell = "dg.shell(\"python3 -c 'import tasks; print(tasks.rate())'\""
    body = (
        f"{shell}, after=fit.map([0, 1]))"
        if is_last
        else f"fit.options(after={shell})).map([0, 1])"
    )
    replace(project, "flow.py", "return fit.map([0, 1, 2])", body)
    # Only a check of the files between the shell step and the edit can vouch for that step.
    verified = ".dagmar/live/r/code-verified"

    def edit() -> None:
        for _ in range(2):
            last = project.read(verified)
            wait_until("the files are checked", lambda last=last: project.read(verified) != last)  # type: ignore[misc]
        project.write(MODEL, LONGER)

    assert (WARNING in run_with_edit(project, edit)) == is_last
    assert project.logs("shell").strip() == ("0.9" if is_last else "0.1")


def test_the_cache_has_the_code_that_ran(project: Project) -> None:
    write_flow(project, options="cache=True")
    run_with_edit(project)
    assert (hits(project, "new"), result("new")) == (0, [0.9, 0.9, 0.9])
    project.write(MODEL, OLD)
    assert (hits(project, "old"), result("old")) == (3, [0.1, 0.1, 0.1])


@pytest.mark.parametrize("body", ["model.rate()", "tasks.in_subprocess()"])
def test_a_result_of_the_edited_code_is_no_hit(project: Project, body: str) -> None:
    write_flow(project, body, "cache=True")
    if "subprocess" in body:
        # The program imports the model, and the process of a step does not.
        replace(project, "flow.py", "from lib.pkg import model", "")
        replace(project, "flow.py", "def sweep():", "def sweep():\n    import lib.pkg.model")
    replace(project, "flow.py", "[0, 1, 2]", "[2]")
    project.write(MODEL, NEW)
    assert (hits(project, "new"), hits(project, "again")) == (0, 1)

    replace(project, "flow.py", "[2]", "[1, 2]")
    project.write(MODEL, OLD)
    run_with_edit(project)
    assert result() == [0.1, 0.1]
    assert (hits(project, "later"), result("later")) == (1, [0.9, 0.9])


def test_a_resumed_run_keeps_its_modules_and_reproduces(project: Project) -> None:
    write_flow(project)
    run = start(project)
    wait_for_item(project, run)
    run.kill()
    run.wait()
    project.wait_until_idle()

    project.write(MODEL, NEW)
    project.write("../go")
    assert NOTICE in project.dagmar("resume", "r").stderr
    assert result() == [0.1, 0.1, 0.1]
    project.dagmar("reproduce", "r", "--run-id", "again", expect=None)
    assert result("again") == [0.1, 0.1, 0.1]


def test_a_retry_takes_the_edit_and_reproduces(project: Project) -> None:
    write_flow(project, "model.rate() if item < 2 else 1 / (model.rate() - 0.1)")
    output = run_with_edit(project, lambda: project.write(MODEL, NEW), expect=1)
    assert "ZeroDivisionError" in output

    project.dagmar("retry", "r")
    assert result() == [0.9, 0.9, 1.25]
    project.dagmar("reproduce", "r", "--run-id", "again", expect=None)
    assert result("again") == [0.9, 0.9, 1.25]


def test_a_traceback_shows_the_lines_that_ran(project: Project) -> None:
    write_flow(project, "item == 2 and model.rate()")
    project.write(MODEL, "def rate():\n    return 1 / 0\n")
    assert "return 1 / 0" in run_with_edit(project, expect=1)


def test_without_an_edit_the_import_system_is_as_usual(project: Project) -> None:
    project.write(
        "probe.py",
        """
        import sys
        from importlib.machinery import SourceFileLoader as Loader

        def describe():
            hooks = [*sys.meta_path, *sys.path_hooks, Loader.get_data, Loader.path_stats]
            return [getattr(it, "__module__", None) for it in [*hooks, __loader__]]
        """,
    )
    write_flow(project, "probe.describe()")
    replace(project, "flow.py", "import tasks", "import probe, tasks")
    project.write("../go")
    project.dagmar("run", "flow.py", "--run-id", "r")
    by_hand = project.python("-c", "import json, probe; print(json.dumps(probe.describe()))")
    assert result()[0] == json.loads(by_hand.stdout)


SEVERAL_RUNS = f"""
import importlib, pathlib, sys
import dagmar as dg
from lib.pkg import model

@dg.task
def fit():
    return model.rate()

@dg.pipeline
def flow():
    return fit()

def main():
    for source, reloads in [({OLD!r}, False), ({NEW!r}, False), ({NEW!r}, False), ({OLD!r}, True)]:
        pathlib.Path({MODEL!r}).write_text(source)
        if reloads:
            importlib.reload(model)
        print("rate", flow.run().result, file=sys.stderr)

if __name__ == "__main__":
    main()
"""


@pytest.mark.parametrize("args", [["flow.py"], ["-c", "import flow; flow.main()"]])
def test_a_script_warns_once_about_an_edit_between_runs(project: Project, args: list[str]) -> None:
    project.write("flow.py", SEVERAL_RUNS)
    output = project.python(*args).stderr

    expected = ["rate 0.1", "rate 0.9", "rate 0.9", "rate 0.1"]
    if args == ["flow.py"]:
        warning = "this run uses the edit, but the program's earlier runs did not"
        expected.insert(1, f"warning: {MODEL} changed while this program was running; {warning}")
    assert [it for it in output.splitlines() if it.startswith(("rate", "warning"))] == expected
