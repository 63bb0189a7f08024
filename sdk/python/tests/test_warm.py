"""Warm steps: functions that are forked from a server which has done their first imports."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from harness import TIMEOUT_SECONDS, Project, wait_until

#: Stands in for torch, which `tests/ecosystem` runs.
TORCH = """
    import os
    class Generator:
        def seed(self): self.value = int.from_bytes(os.urandom(8), "big")
    default_generator = Generator()
    default_generator.seed()
    def initial_seed(): return default_generator.value
    def rand(): return str(default_generator.value)
"""


@pytest.fixture(autouse=True)
def _steps(project: Project) -> None:
    project.copy_fixture("warm")


def call(function: str, after: str | None = None, **keys: Any) -> dict[str, Any]:
    needs = [after] if after else []
    return {"command_type": "python", "command": function, "needs": needs, **keys}


def shell(command: str, after: str) -> dict[str, Any]:
    return {"command": command, "needs": [after]}


def repeat_until(function: str) -> dict[str, Any]:
    probe = {"command_type": "python", "command": function, "returns": ["done"]}
    branch = {"steps": {"probe": probe}}
    return {"type": "loop", "max_iterations": 1000, "break_on": "done", "branch": branch}


def pipeline(steps: dict[str, Any], **keys: Any) -> str:
    return json.dumps({**keys, "steps": steps})


def test_forked_function_behaves_like_a_started_one(project: Project) -> None:
    steps = {
        "add": call("steps.add", returns=["sum"]),
        "after": shell("echo $sum $(cat unflushed)", after="add"),
        "raise": call("steps.fail"),
        "exit": call("steps.exit_with_3"),
        "crash": call("steps.crash"),
        "hang": call("steps.hang", timeout="1s"),
    }
    project.run(pipeline(steps, env={"LEVEL": 5}, parameters={"number": 3}), expect=1)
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
    project.run(pipeline(steps, warm=["library"], env={"PYTHONPATH": "site-packages"}))


def test_a_listed_package_sees_its_rank_at_import(project: Project) -> None:
    project.write("site-packages/library.py", "import os\nRANK = os.environ.get('RANK', '0')")
    project.write(
        "probe.py",
        """
        import os, library
        def train(): assert library.RANK == os.environ["RANK"]
        """,
    )
    steps = {"train": call("probe.train", nodes=2)}
    variables = {"PYTHONPATH": "site-packages"}
    project.run(pipeline(steps, warm=["library"], env=variables))


def test_default_fork_has_the_modules_and_hooks_of_a_new_interpreter(project: Project) -> None:
    project.write(
        "probe.py",
        """
        import os, sys
        def describe():
            names = {name.partition(".")[0] for name in sys.modules}
            print(sorted(names.difference(sys.builtin_module_names)), hash("text"))
            print(type(sys.path), os.putenv, len(sys.meta_path), len(sys.path_hooks))
        """,
    )
    steps = {"forked": call("probe.describe"), "new": call("probe.describe", warm=False)}
    project.run(pipeline(steps, env={"PYTHONHASHSEED": 7}))
    assert project.logs("forked") == project.logs("new")


def test_native_exit_handlers_of_an_imported_package_run(project: Project) -> None:
    project.write(
        "site-packages/library.py",
        """
        import ctypes
        libc = ctypes.CDLL(None)
        libc.strdup.restype = ctypes.c_void_p
        def register(): libc.__cxa_atexit(libc.puts, ctypes.c_void_p(libc.strdup(b"bye")), None)
        """,
    )
    steps = {"exit": call("library.register")}
    project.run(pipeline(steps, env={"PYTHONPATH": "site-packages"}))
    assert project.logs("exit") == "bye\n"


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
    project.write("site-packages/torch.py", TORCH)
    draw = {"command_type": "python", "command": "draws.draw", "returns": ["numbers", "forked"]}
    steps = {
        "each": {
            "type": "map",
            "iterate_on": "items",
            "iterate_as": "item",
            "branch": {"steps": {"draw": draw}},
        },
        "compare": call("draws.compare", after="each"),
        "variable": call("sets_variable.check"),
    }
    env, parameters = {"PYTHONPATH": "site-packages"}, {"items": ["a", "b", "c"]}
    project.run(pipeline(steps, warm=["library", "torch"], env=env, parameters=parameters))


def test_resident_processes_of_a_cluster_are_forks_that_serve_one_run(
    project: Project, cluster: str
) -> None:
    exits = project.root.parent
    step = call("residents.describe", reuse=True, warm=["decimal"])
    steps = {"first": step, "second": {**step, "needs": ["first"]}}
    text = pipeline(steps, parameters={"exits": str(exits)})

    def draw(run_id: str) -> Any:
        project.run(text, "--on", cluster, run_id=run_id)
        facts = json.loads(project.dagmar("logs", f"{run_id}/second", "--on", cluster).stdout)
        assert (facts["is_forked"], facts["was_preloaded"], facts["calls"]) == (True, True, 2)
        wait_until("the exit handler has run", (exits / str(facts["pid"])).exists)
        wait_until("the helper is killed", lambda: not os.path.exists(f"/proc/{facts['helper']}"))
        return facts["draw"]

    assert draw("a") != draw("b")


def test_a_cold_step_does_not_join_a_forked_resident(project: Project, cluster: str) -> None:
    steps = {
        "forked": call("residents.describe", reuse=True),
        "cold": call("residents.describe", after="forked", reuse=True, warm=False),
    }
    text = pipeline(steps, parameters={"exits": str(project.root.parent)})
    project.run(text, "--on", cluster, run_id="a")
    facts = json.loads(project.dagmar("logs", "a/cold", "--on", cluster).stdout)
    assert not facts["is_forked"]


def test_each_run_starts_python_with_its_own_sitecustomize(project: Project, cluster: str) -> None:
    project.write("probe.py", "import sitecustomize\ndef f(): print(sitecustomize.RUN)")
    steps = {"s": call("probe.f", needs=[], env={"PYTHONPATH": "src"})}
    for run_id in "abcd":
        project.write("src/sitecustomize.py", f"RUN = {run_id!r}")
        project.run(json.dumps({"steps": steps}), "--on", cluster, run_id=run_id)
        assert project.dagmar("logs", f"{run_id}/s", "--on", cluster).stdout == f"{run_id}\n"


def start_waiting(project: Project, steps: dict[str, Any]) -> tuple[subprocess.Popen[str], int]:
    """Starts a run, and returns it with the PID of the server once the step `wait` is running."""
    # The step must end with its process, whose exit status comes from the server.
    wait = call("steps.wait", returns=["has_server"], reuse=False)
    project.write("pipeline.yaml", pipeline({"wait": wait, **steps}))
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


def test_a_worker_still_forks_after_it_has_adopted_a_running_step(
    project: Project, make_project: Callable[[str], Project], monkeypatch: pytest.MonkeyPatch
) -> None:
    servers = make_project("cluster")
    cluster = servers.start_coordinator()
    monkeypatch.setenv("DAGMAR_TOKEN_FILE", str(servers / "c/token"))
    worker = ["worker", "--join", cluster, "--task-user", str(os.geteuid()), "--data", "w"]
    daemon = servers.start(*worker)

    project.write(
        "probe.py",
        f"""
        import os, steps, sys
        def wait():
            os.chdir({str(project.root)!r})
            steps.wait()
        def check(): assert "forkserver" in sys.modules["__main__"].__file__
        """,
    )
    steps = {
        "wait": call("probe.wait"),
        "plain": call("probe.check", after="wait"),
        "traced": call("probe.check", after="wait", trace=True),
    }
    project.write("pipeline.yaml", pipeline(steps))
    run = project.start("run", "--on", cluster, "--logs")
    step = wait_until("the step is running", lambda: project.read("step"))

    daemon.kill()
    daemon.wait()
    servers.start(*worker)
    wait_until("the step is adopted", lambda: "adopting running steps" in servers.read("log"))
    project.write("go")
    assert run.wait(TIMEOUT_SECONDS) == 0, project.read("log")
    assert project.read("step") == step


def process_status(pid: int, field: str) -> str:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(line.split()[1] for line in lines if line.startswith(f"{field}:"))


def wait_for_state(pid: int, state: str) -> None:
    wait_until(f"{pid} has the state {state}", lambda: process_status(pid, "State") == state)


def test_a_signal_to_the_supervisor_does_not_lose_an_exit_status(project: Project) -> None:
    run, server = start_waiting(project, {})
    step = int(project.read("step"))
    supervisor = int(process_status(server, "PPid"))

    # The supervisor asks for the exit status, and waits for the stopped server.
    os.kill(server, signal.SIGSTOP)
    wait_for_state(server, "T")
    project.write("go")
    wait_for_state(step, "Z")
    wait_for_state(supervisor, "S")

    # Its read is interrupted. Meanwhile, the server answers and reaps the step.
    os.kill(supervisor, signal.SIGSTOP)
    wait_for_state(supervisor, "T")
    os.kill(server, signal.SIGCONT)
    wait_until("the step is reaped", lambda: not os.path.exists(f"/proc/{step}"))
    os.kill(supervisor, signal.SIGCONT)
    assert run.wait(TIMEOUT_SECONDS) == 0, project.read("log")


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
    "project": ("import steps", "`library` cannot be imported from the installed packages"),
    "editable": ("import sys\nsys.path.append('editable')\nimport linked", "`linked` is imported"),
    "random": ("import random\nrandom.seed(1)", "an import seeds `random`"),
    "numpy": ("import numpy\nnumpy.random.seed(1)", "an import seeds NumPy"),
    "torch": ("import torch\ntorch.default_generator.value = 1", "an import seeds torch"),
    "cwd": ("import os\nROOT = os.getcwd()", "`library.ROOT` stores the working directory"),
}


@pytest.mark.parametrize("hazard", HAZARDS)
def test_steps_import_a_package_that_cannot_be_shared(
    project: Project, monkeypatch: pytest.MonkeyPatch, hazard: str
) -> None:
    source, expected = HAZARDS[hazard]
    project.write("site-packages/library.py", f"{source}\nimport os\nPID = os.getpid()")
    project.write("site-packages/torch.py", TORCH)
    project.write("editable/linked.py")
    project.write(".gitignore", "site-packages")
    project.write(
        "probe.py",
        """
        import library, os, steps
        def f(): print(library.PID == os.getpid(), steps.is_forked())
        """,
    )
    monkeypatch.setenv("PYTHONPATH", str(project / "site-packages"))
    text = pipeline({"a": call("probe.f")}, warm=["library"])
    project.run(text, *(["--isolated"] if hazard == "cwd" else []))

    # A child process outlasts the restart of the server.
    is_forked = hazard != "process"
    assert project.logs("a").splitlines()[-1] == f"True {is_forked}"
    prefix = "`library` is not preloaded: " if is_forked else ""
    assert f"which is slower: {prefix}{expected}" in project.dagmar("why", "r/a").stdout
    project.wait_until_idle()


def test_known_modules_get_the_directory_of_each_copy(project: Project) -> None:
    project.write("../site-packages/rich.py", "import os\n_IMPORT_CWD = os.getcwd()")
    project.write(
        "probe.py",
        """
        import os, rich
        from multiprocessing.process import ORIGINAL_DIR
        from steps import is_forked
        def check(): print(is_forked(), rich._IMPORT_CWD == ORIGINAL_DIR == os.getcwd())
        """,
    )
    steps = {"check": call("probe.check")}
    env = {"PYTHONPATH": str(project.root.parent / "site-packages")}
    project.run(pipeline(steps, warm=["rich", "multiprocessing"], env=env), "--isolated")
    assert project.logs("check") == "True True\n"


class TestInterpreterShim:
    """The interpreter is a script whose behavior depends on the working directory."""

    @pytest.fixture(autouse=True)
    def _environment(self, project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setenv("PATH", str(project.root), prepend=os.pathsep)
        monkeypatch.setenv("PYTHONPATH", f".:far:{project / 'absolute'}")

    def test_server_can_start_in_a_temporary_workspace(self, project: Project) -> None:
        steps = {"first": call("steps.is_forked", returns=["done"])}
        steps["last"] = shell("echo $done", after="first")
        project.run(pipeline(steps, python="shim"), "--isolated")
        assert project.logs("last") == "true\n"

    def test_only_relative_search_paths_follow_the_fork(self, project: Project) -> None:
        source = "import os, sys\ndef f(): print(*map(os.path.relpath, sys.path[1:5]))"
        project.write("absolute/a.py", source)
        project.write("far/keep")
        project.run(pipeline({"last": call("a.f", working_dir="far")}, python="shim"))
        assert project.logs("last") == "own . far ../absolute\n"

    def test_working_directory_selects_the_version(self, project: Project) -> None:
        project.write("far/a.py", "import os\ndef f(): print(os.environ['VERSION'])")
        # A comment, because `python3` may itself be a real shim.
        project.write("far/.tool-versions", "#far")
        project.run(pipeline({"last": call("a.f", working_dir="far")}, python="shim"))
        assert project.logs("last") == "#far\n"


def test_a_call_needs_no_file_for_its_arguments(project: Project) -> None:
    flow = """
        import os
        import dagmar as dg

        @dg.task
        def file(number: int) -> str:
            return os.environ["DAGMAR_PARAMETERS"]

        @dg.pipeline
        def flow() -> list:
            return file.map(list(range(8)))
    """
    project.write("files.py", flow)
    assert project.python("-c", "import files; assert len(set(files.flow.run().result)) == 1")


def test_a_subprocess_of_a_call_can_read_its_arguments(project: Project) -> None:
    flow = """
        import subprocess, sys
        import dagmar as dg

        @dg.task
        def ask(rate: float) -> str:
            code = "import dagmar; print(dagmar.get_parameter('rate'), end='')"
            return subprocess.check_output([sys.executable, "-c", code], text=True)

        @dg.pipeline
        def flow() -> list:
            return ask.map([0.1, 0.2])
    """
    project.write("asking.py", flow)
    script = "import asking; assert asking.flow.run().result == ['0.1', '0.2']"
    project.python("-c", script)
