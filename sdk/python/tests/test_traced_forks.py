"""A traced step that is forked has the same cache hits and misses as one in a new interpreter."""

from __future__ import annotations

import json
import os
import textwrap
from pathlib import Path
from typing import Any

import pytest

from harness import Project, wait_until

#: Stands in for a listed package. It does what their imports do.
PACKAGE = """
    import os, subprocess, tempfile
    import other
    try:
        import optional
    except ImportError:
        optional = None
    PID = os.getpid()
    HERE = os.path.dirname(__file__)
    os.makedirs(f"{HERE}/../settings", exist_ok=True)
    tempfile.NamedTemporaryFile().close()
    STATE = [
        other.VALUE,
        bool(optional),
        open("matplotlibrc").read() if os.path.exists("matplotlibrc") else None,
        subprocess.check_output(["cat", f"{HERE}/../fonts"], text=True),
        sorted(os.listdir(f"{HERE}/../plugins")),
        os.environ.get("MODE"),
    ]
"""

#: The cache does not observe randomness, so a new token shows that a step has run.
FLOW = """
    import json, os, pandas
    import dagmar as dg

    def report():
        state = [*pandas.STATE, open("data").read()]
        print(json.dumps([os.urandom(8).hex(), pandas.PID != os.getpid(), state]))

    @dg.task
    def first(): report()

    @dg.task
    def second(): report()

    @dg.task
    def resident(): report()

    @dg.task
    def cold(): report()

    @dg.task
    def unrelated(): return "old"
"""

SHADOW = "import os\nPID, STATE = os.getpid(), []"

#: A file, its new content or None to delete it, and whether the steps are then cache hits.
EDITS = [
    ("data", "1", True),
    ("notes.txt", "", True),
    ("helper.py", "", True),
    ("../site-packages/unused.py", "", True),
    ("flow.py", FLOW.replace('"old"', '"new"'), True),
    ("data", "2", False),
    ("matplotlibrc", "a", False),
    ("matplotlibrc", "b", False),
    ("matplotlibrc", "b", True),
    ("../fonts", "serif", False),
    ("../plugins/new", "", False),
    ("../site-packages/other.py", "VALUE = 2", False),
    ("../site-packages/optional.py", "", False),
    ("other.py", "VALUE = 3", False),
    ("other.py", None, True),
    ("pandas.py", SHADOW, False),
    ("pandas.py", None, True),
]


@pytest.fixture(autouse=True)
def _files(project: Project) -> None:
    project.write("../site-packages/pandas.py", PACKAGE)
    project.write("../site-packages/other.py", "VALUE = 1")
    project.write("../fonts", "sans")
    project.write("../plugins/old")
    project.write("flow.py", FLOW)
    project.write("data", "1")


def call(project: Project, function: str, mode: str = "", **keys: Any) -> dict[str, Any]:
    env = {"PYTHONPATH": str(project.root.parent / "site-packages"), "MODE": mode}
    step = {"command_type": "python", "command": f"flow.{function}", "env": env, "cache": True}
    return {**step, **keys}


def pipeline(**steps: Any) -> str:
    return json.dumps({"steps": steps})


class Runs:
    """Requires that two forks, two items of a forked resident process and a cold step agree."""

    def __init__(self, project: Project, *arguments: str) -> None:
        self._project, self._arguments = project, arguments
        self._tokens: set[str] = set()
        self._count = 0
        self.are_forked: list[bool] = []

    def is_hit(self, mode: str = "") -> bool:
        project = self._project
        self._count += 1
        run_id = f"r{self._count}"
        steps = {name: call(project, name, mode) for name in ("first", "second")}
        steps["load"] = call(project, "resident", mode, reuse=True)
        steps["reuse"] = {**steps["load"], "needs": ["load"]}
        steps["cold"] = call(project, "cold", mode, warm=False)
        project.run(pipeline(**steps), *self._arguments, run_id=run_id)

        on = self._arguments if "--on" in self._arguments else ()
        logs = [project.dagmar("logs", f"{run_id}/{name}", *on).stdout for name in steps]
        tokens, are_forked, states = zip(*map(json.loads, logs))
        are_hits = [token in self._tokens for token in tokens]
        self._tokens.update(tokens)
        self.are_forked = list(are_forked)
        assert all(state == states[0] for state in states)
        assert len(set(are_hits)) == 1
        return are_hits[0]


@pytest.mark.parametrize("place", ["in place", "copy", "cluster"])
def test_edits_have_the_same_effect_as_on_a_cold_step(
    project: Project, place: str, request: pytest.FixtureRequest
) -> None:
    if place == "cluster":
        runs = Runs(project, "--on", request.getfixturevalue("cluster"))
    else:
        runs = Runs(project, *(["--isolated"] if place == "copy" else []))
    assert not runs.is_hit()
    assert runs.are_forked == [True, True, True, True, False]

    for name, content, is_hit in EDITS:
        if content is None:
            (project / name).unlink()
        else:
            project.write(name, content)
        assert runs.is_hit() == is_hit, (name, content)
        if name in ("data", "matplotlibrc"):
            assert runs.are_forked == [True, True, True, True, False]
    assert not runs.is_hit(mode="other")


@pytest.mark.parametrize("changed", ["../fonts", "../plugins/new", "matplotlibrc"])
def test_step_starts_cold_and_is_cached_if_an_input_of_its_server_has_changed(
    project: Project, changed: str
) -> None:
    edit = {"command": f"echo new > {changed}", "needs": ["first"]}
    second = call(project, "second", needs=["edit"])
    project.run(pipeline(first=call(project, "first"), edit=edit, second=second))
    _, is_forked, state = json.loads(project.logs("second"))
    assert not is_forked
    assert "new" in str(state)
    assert "has changed since the fork server read it" in project.dagmar("why", "r/second").stdout

    steps = {name: call(project, name) for name in ("first", "second")}
    project.run(pipeline(**steps), run_id="again")
    assert "cached output" not in project.logs("first", "again")
    assert "cached output of r/second" in project.logs("second", "again")


@pytest.mark.parametrize(
    ("statement", "reason"),
    [
        ("open('table', 'w').write('x')", "an import writes to"),
        ("import socket; socket.socket().connect_ex(('127.0.0.1', 1))", "uses the network"),
    ],
)
def test_import_that_does_more_than_read_happens_in_the_step(
    project: Project, statement: str, reason: str
) -> None:
    project.write("../site-packages/pandas.py", textwrap.dedent(PACKAGE) + statement)
    project.run(pipeline(first=call(project, "first")))
    assert json.loads(project.logs("first"))[1] is False
    assert reason in project.dagmar("why", "r/first").stdout


def test_cached_step_depends_on_the_imports_after_a_restart_of_its_server(project: Project) -> None:
    project.write("../site-packages/joblib.py", "print('not preloaded')")
    project.write("flow.py", textwrap.dedent(FLOW).replace("os, pandas", "os, joblib, pandas"))

    def output(run_id: str) -> str:
        project.run(pipeline(first=call(project, "first")), run_id=run_id)
        return project.logs("first", run_id)

    assert json.loads(output("miss").splitlines()[-1])[1] is True
    assert "cached output" in output("hit")
    project.write("matplotlibrc", "edited")
    assert "edited" in output("edited")


def test_items_share_one_import_and_cache_hits_need_none(project: Project) -> None:
    # Neither the tracer nor the server's checks see a write to this pipe.
    reader, writer = os.pipe()
    count = f"open('/proc/{os.getpid()}/fd/{writer}', 'wb', buffering=0).write(b'x')"
    project.write("../site-packages/pandas.py", count)
    project.write("flow.py", "import pandas\ndef first(): pass")
    branch = {"steps": {"item": call(project, "first")}}
    each = {"type": "map", "matrix": {"item": list(range(6))}, "branch": branch}
    for run_id in ("misses", "hits"):
        project.run(pipeline(each=each), run_id=run_id)
    os.close(writer)
    with open(reader) as imports:
        assert imports.read() == "x"


def test_forked_step_is_stopped_with_its_processes(project: Project) -> None:
    source = """
        import os, pandas, subprocess, time
        def first():
            assert pandas.PID != os.getpid()
            left = subprocess.Popen(["sleep", "1000"], start_new_session=True)
            open("pids", "w").write(f"{os.getpid()} {left.pid}")
            time.sleep(1000)
    """
    project.write("flow.py", source)
    project.write("pipeline.yaml", pipeline(first=call(project, "first")))
    run = project.start("run", "--run-id", "r")
    pids = wait_until("the step runs", lambda: project.read("pids")).split()
    project.dagmar("cancel", "r")
    assert run.wait() == 3
    assert not any(Path("/proc", pid, "cwd").exists() for pid in pids)


def test_step_is_cached_although_its_server_dies_meanwhile(project: Project) -> None:
    source = """
        import os, pandas, signal
        def first():
            assert pandas.PID != os.getpid()
            os.kill(pandas.PID, signal.SIGKILL)
            print(open("data").read())
    """
    project.write("flow.py", source)
    for run_id in ("miss", "hit"):
        project.run(pipeline(first=call(project, "first")), run_id=run_id)
    assert "cached output of miss/first" in project.logs("first", "hit")
