"""Warm steps: functions that are forked from a server which has already done their imports."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from typing import Any

import pytest

from harness import TIMEOUT_SECONDS, Project, wait_until


@pytest.fixture(autouse=True)
def _steps(project: Project) -> None:
    project.copy_fixture("warm")


def call(function: str, after: str = "warmup", **keys: Any) -> dict[str, Any]:
    return {"command_type": "python", "command": function, "needs": [after], **keys}


def shell(command: str, after: str = "warmup") -> dict[str, Any]:
    return {"command": command, "needs": [after]}


def repeat_until(function: str) -> dict[str, Any]:
    probe = {"command_type": "python", "command": function, "returns": ["done"]}
    branch = {"steps": {"probe": probe}}
    return {"type": "loop", "max_iterations": 1000, "break_on": "done", "branch": branch}


def warm_pipeline(steps: dict[str, Any], module: str = "steps", **keys: Any) -> str:
    """A pipeline whose step `warmup` calls into `module` until the call is forked."""
    return json.dumps({**keys, "steps": {"warmup": repeat_until(f"{module}.is_forked"), **steps}})


def test_forked_function_behaves_like_a_started_one(project: Project) -> None:
    steps = {
        "add": call("steps.add", returns=["sum"]),
        "after": shell("echo $sum $(cat unflushed)", after="add"),
        "raise": call("steps.fail"),
        "exit": call("steps.exit_with_3"),
        "crash": call("steps.crash"),
        "hang": call("steps.hang", timeout="1s"),
    }
    project.run(warm_pipeline(steps, env={"LEVEL": 5}, parameters={"number": 3}), expect=1)
    assert project.logs("add") == f"adds 3 5 {project.root} True\nat exit\n"
    assert project.logs("after") == "4 text\n"
    traceback = project.logs("raise")
    assert traceback.startswith("Traceback")
    assert traceback.endswith("ValueError: no\n")
    assert traceback.count('File "') == 1
    logged = project.run_log()["steps"]
    causes = [logged[step]["attempts"][0]["message"] for step in ("exit", "crash", "hang")]
    assert causes == ["exit 3", "killed by SIGABRT", "time limit"]
    project.wait_until_idle()


def test_forks_close_files_and_find_modules_like_a_cold_start(project: Project) -> None:
    optional_import = "try: import settings\nexcept ImportError: settings = None\n"
    project.write("site-packages/library.py", optional_import)
    project.write("src/library.py", "settings = 'src'\n")
    steps = {
        "open": call("leftovers.leave_open"),
        "native": call("leftovers.leave_open_in_c"),
        "check": call("leftovers.check", needs=["open", "native"]),
        "optional": call("leftovers.find_optional_module", after="check"),
    }
    project.run(warm_pipeline(steps, "leftovers", env={"PYTHONPATH": "site-packages"}))


def test_precompiled_code_is_used_until_its_source_changes(project: Project) -> None:
    steps = {
        "edit": call("self_editing.edit"),
        "clean": shell("rm -rf __pycache__", after="edit"),
        "report": call("self_editing.report", after="clean"),
    }
    project.run(warm_pipeline(steps, "self_editing"))
    assert project.logs("report") == "edited True\n"


def test_fast_import_matches_a_regular_import(project: Project) -> None:
    steps = {
        "compare": call("self_hiding.compare"),
        "raise": call("self_hiding.is_forked", after="compare", on_failure="report"),
        "report": {"command_type": "python", "command": "self_hiding.is_forked"},
    }
    project.run(warm_pipeline(steps, "self_hiding"), expect=None)
    assert project.logs("report") == "package\n"
    assert project.logs("raise").count('File "') == 2


def test_forks_have_their_own_random_numbers_and_variables(project: Project) -> None:
    project.write(
        "site-packages/library.py",
        """
        import os, random, numpy.random
        unseeded, fixed = random.Random(), random.Random(1)
        numpy_unseeded = numpy.random.default_rng()
        MODE = os.environ.get("MODE")
        """,
    )
    draw = {"command_type": "python", "command": "draws.draw", "returns": ["numbers", "forked"]}
    steps = {
        "each": {
            "needs": ["warmup"],
            "type": "map",
            "iterate_on": "items",
            "iterate_as": "item",
            "branch": {"steps": {"draw": draw}},
        },
        "compare": call("draws.compare", after="each"),
        "variable": call("sets_variable.check"),
    }
    env, parameters = {"PYTHONPATH": "site-packages"}, {"items": ["a", "b", "c"]}
    project.run(warm_pipeline(steps, "draws", env=env, parameters=parameters))


def start_waiting(project: Project, steps: dict[str, Any]) -> tuple[subprocess.Popen[str], int]:
    """Starts a run, and returns it with the PID of the server once the step `wait` is running."""
    wait = call("steps.wait", returns=["has_server"])
    project.write("pipeline.yaml", warm_pipeline({"wait": wait, **steps}))
    run = project.start("run", "--run-id", "r")
    return run, int(wait_until("the step is running", lambda: project.read("server")))


def test_forks_survive_their_server_and_later_steps_get_a_new_one(project: Project) -> None:
    steps = {
        "again": {"needs": ["wait"], **repeat_until("steps.is_forked")},
        "after": shell("echo $has_server $done", after="again"),
    }
    run, server = start_waiting(project, steps)
    os.kill(server, signal.SIGKILL)
    wait_until("the server is gone", lambda: not os.path.exists(f"/proc/{server}"))
    project.write("go")
    assert run.wait(TIMEOUT_SECONDS) == 0, project.read("log")
    assert project.logs("after") == "false true\n"
    project.wait_until_idle()


def test_cancelled_fork_leaves_no_processes(project: Project) -> None:
    run, _ = start_waiting(project, {})
    project.dagmar("cancel", "r")
    assert run.wait(TIMEOUT_SECONDS) == 3
    project.wait_until_idle()


HAZARDS = {
    "thread": (
        "import threading, time\n"
        "threading.Thread(target=time.sleep, args=[1000], daemon=True).start()",
        "a Python thread is running after the imports",
    ),
    "process": (
        "import atexit, subprocess\natexit.register(subprocess.Popen(['sleep', '1000']).kill)",
        "a child process is running after the imports",
    ),
    "socket": ("import socket\nhandle = socket.socket()", "socket:["),
    "epoll": ("import select\nhandle = select.epoll()", "anon_inode:[eventpoll] is open"),
    "file": ("handle = open('written', 'a')", "/"),
    "output": ("print('hello')", "an import prints 'hello'"),
    "logging": ("import logging\nlogging.basicConfig()", "an import configures the root logger"),
    "atexit": ("import tempfile\nhandle = tempfile.TemporaryDirectory()", "an `atexit` handler"),
    "cwd": ("import os\nROOT = os.getcwd()", "`library.ROOT` stores the working directory"),
}


@pytest.mark.parametrize("hazard", HAZARDS)
def test_steps_start_cold_if_a_package_cannot_be_shared(
    project: Project, monkeypatch: pytest.MonkeyPatch, hazard: str
) -> None:
    source, expected = HAZARDS[hazard]
    marker = "warm starts are disabled for Python steps: "
    project.write("site-packages/library.py", source)
    project.write(
        "probe.py",
        f"import library\ndef is_logged(): return {marker!r} in open('{project / 'log'}').read()",
    )
    project.write("pipeline.yaml", json.dumps({"steps": {"a": repeat_until("probe.is_logged")}}))
    monkeypatch.setenv("PYTHONPATH", str(project / "site-packages"))
    monkeypatch.setenv("DAGMAR_LOG", "info")
    run = project.start("run", *(["--isolated"] if hazard == "cwd" else []))
    assert run.wait(TIMEOUT_SECONDS) == 0, project.read("log")
    lines = project.read("log").splitlines()
    [reason] = [line.partition(marker)[2] for line in lines if marker in line]
    assert reason.startswith(expected)
    project.wait_until_idle()


class TestInterpreterShim:
    """The interpreter is a script whose behavior depends on the working directory."""

    @pytest.fixture(autouse=True)
    def _environment(self, project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setenv("PATH", str(project.root), prepend=os.pathsep)
        monkeypatch.setenv("PYTHONPATH", f".:far:{project / 'absolute'}")

    def test_server_can_start_in_a_temporary_workspace(self, project: Project) -> None:
        project.run(warm_pipeline({"last": shell("echo $done")}, python="shim"), "--isolated")
        assert project.logs("last") == "true\n"

    def test_only_relative_search_paths_follow_the_fork(self, project: Project) -> None:
        source = "import os, sys\ndef f(): print(*map(os.path.relpath, sys.path[1:5]))"
        project.write("absolute/a.py", source)
        project.write("far/keep")
        project.run(warm_pipeline({"last": call("a.f", working_dir="far")}, python="shim"))
        assert project.logs("last") == "own . far ../absolute\n"

    def test_working_directory_selects_the_version(self, project: Project) -> None:
        project.write("far/a.py", "import os\ndef f(): print(os.environ['VERSION'])")
        # A comment, because `python3` may itself be a real shim.
        project.write("far/.tool-versions", "#far")
        project.run(warm_pipeline({"last": call("a.f", working_dir="far")}, python="shim"))
        assert project.logs("last") == "#far\n"
