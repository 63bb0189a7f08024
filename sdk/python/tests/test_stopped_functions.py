"""The cleanup of a dynamic function that is stopped, and the exceptions of its calls."""

from __future__ import annotations

import os
import signal
import subprocess

import pytest

from harness import TIMEOUT_SECONDS, Project, wait_until


@pytest.fixture(autouse=True)
def programs(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    project.copy_fixture("stopped_functions.py")
    monkeypatch.setenv("NOTES", str(project / "notes"))


def start(project: Project, body: str) -> subprocess.Popen[str]:
    project.write("flow.py", f"from stopped_functions import *\n@dg.pipeline\ndef flow(): {body}")
    return project.start("run", "flow.py:flow", "--run-id", "r", "--jobs", "2")


def wait_for_note(project: Project, text: str) -> None:
    wait_until(f"`{text}` is noted", lambda: text in project.read("notes"))


@pytest.mark.parametrize(
    ("function", "cleanup"),
    [
        ("guarded", ["release"]),
        ("swallows", ["release"]),
        ("pool", ["release"]),
        ("siblings", ["release", "again"]),
        ("nested", ["release", "outer"]),
    ],
)
def test_cleanup_follows_a_cancel(project: Project, function: str, cleanup: list[str]) -> None:
    run = start(project, f"{function}()")
    wait_for_note(project, "work")
    project.dagmar("cancel", "r")
    run.wait(TIMEOUT_SECONDS)
    assert project.read("notes").split() == ["work", "stopped", *cleanup]
    assert "cancelled" in project.dagmar("show", f"r/{function}").stdout
    assert "--keep-successful" in project.dagmar("retry", "r", expect=None).stderr


@pytest.mark.parametrize("pipeline", ["timed_out", "fails_fast"])
def test_cleanup_follows_a_failure(project: Project, pipeline: str) -> None:
    project.dagmar("run", f"stopped_functions.py:{pipeline}", "--jobs", "2", expect=1)
    assert project.read("notes").replace("releasing", "").split() == ["work", "stopped", "release"]


def test_a_function_that_its_caller_cancels_cleans_up(project: Project) -> None:
    assert start(project, "cancels_nested()").wait(TIMEOUT_SECONDS) == 0
    assert project.read("notes").split() == ["work", "stopped", "release"]


def test_a_second_cancel_stops_the_cleanup(project: Project) -> None:
    run = start(project, "guarded(600)")
    for note in ("work", "releasing"):
        wait_for_note(project, note)
        project.dagmar("cancel", "r")
    run.wait(TIMEOUT_SECONDS)
    assert "`release` was cancelled" in project.logs("guarded")


def test_a_refused_cleanup_is_reported(project: Project) -> None:
    project.write(
        "flow.py",
        """
        from stopped_functions import *

        @dg.dynamic
        def preempted():
            note(os.getpid())
            try:
                time.sleep(600)
            finally:
                release().result()

        flow = dg.pipeline(lambda: preempted())
        """,
    )
    run = project.start("run", "flow.py:flow", "--run-id", "r")
    wait_for_note(project, "\n")
    os.kill(int(project.read("notes")), signal.SIGTERM)
    run.wait(TIMEOUT_SECONDS)
    assert "release" not in project.read("notes")
    assert "`release` was not called" in project.logs("preempted")


def test_cleanup_follows_ctrl_c_in_an_inline_run(project: Project) -> None:
    program = "from stopped_functions import *; dg.pipeline(lambda: interrupted()).run(inline=True)"
    assert "KeyboardInterrupt" in project.python("-c", program, check=False).stderr
    assert project.read("notes") == "release\n"


def test_an_exception_arrives_without_its_secrets_whatever_is_printed(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TOKEN", "very-secret-token")
    assert start(project, "catches()").wait(TIMEOUT_SECONDS) == 0, project.read("log")
    assert project.read("notes") == "bad ***\n" * 4
