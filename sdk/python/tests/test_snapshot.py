"""Steps that run in place import project modules as they were at submission."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest

from harness import TIMEOUT_SECONDS, Project, wait_until

HELPER = 'def version(): return "old"\ndef fail(): raise ValueError("old")\n'
NOTE = "has changed since the run was submitted; this step uses the submitted version"


def call(function: str, after: str) -> dict[str, Any]:
    return {"command_type": "python", "command": f"steps.{function}", "needs": [after]}


def without_notes(log: str) -> str:
    # A note goes to stderr, so it can arrive in the middle of a line of stdout.
    return re.sub(rf"dagmar: \S+ {NOTE}\n", "", log)


@pytest.mark.parametrize("warm", [False, True], ids=["cold", "warm"])
def test_edits_during_a_run_are_not_imported(project: Project, warm: bool) -> None:
    project.copy_fixture("edited")
    project.write("helper.py", HELPER)
    project.write("package/__init__.py", "PARENT = 'old'")
    project.write("package/part.py", "from . import PARENT\nVERSION = 'old'")
    project.write("generated.py", "VERSION = 'old'")
    project.write("removed/__init__.py")
    probe = {"command_type": "python", "command": "steps.is_forked", "returns": ["done"]}
    loop = {"type": "loop", "max_iterations": 1000, "break_on": "done"}
    warmup = {**loop, "branch": {"steps": {"probe": probe}}} if warm else {"type": "stub"}
    steps = {
        "warmup": warmup,
        "wait": call("wait", after="warmup"),
        "report": call("report", after="wait"),
        "package": call("import_package", after="report"),
        "generate": call("generate", after="package"),
        "generated": call("import_generated", after="generate"),
        "raise": call("fail", after="generated"),
        "wrapped": call("use_wrapped_functions", after="generated"),
    }
    project.write("pipeline.yaml", json.dumps({"warm": warm, "steps": steps}))
    run = project.start("run", "--run-id", "r")
    wait_until("the step waits", lambda: project.read("waiting"))
    project.write("helper.py", "\n" + HELPER.replace("old", "new"))
    (project / "package/__init__.py").unlink()
    (project / "package/part.py").unlink()
    project.write("go")
    assert run.wait(TIMEOUT_SECONDS) == 1, project.read("log")

    report = project.logs("report")
    assert without_notes(report) == 'old old True\ndef version(): return "old"\n'
    assert f"dagmar: helper.py {NOTE}" in report
    assert without_notes(project.logs("package")) == "old old\n"
    assert project.logs("generated") == "new None\n"
    assert 'in fail\n    def fail(): raise ValueError("old")\n' in project.logs("raise")
    wrapped = project.logs("wrapped")
    assert wrapped.endswith("No such file or directory: 'missing'\n")
    assert wrapped.count('File "') == 1
