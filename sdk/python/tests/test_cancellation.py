"""Stopping a step raises `Cancelled` in it."""

import json
import signal

import pytest

from harness import Project, wait_until

STEPS = """
    import asyncio, multiprocessing, os, signal, time
    from pathlib import Path
    import dagmar

    def warm(): pass

    def plain():
        try:
            Path("started").touch()
            while True:
                time.sleep(0.01)
        except dagmar.Cancelled:
            print("cleaned up")

    async def waiting():
        try:
            asyncio.get_running_loop().call_soon(Path("started").touch)
            await asyncio.Event().wait()
        except dagmar.Cancelled:
            await asyncio.sleep(0)
            print("cleaned up")
            raise

    def signalled():
        child = multiprocessing.get_context("fork").Process(target=signal.pause)
        child.start()
        child.terminate()
        child.join()
        try:
            signal.raise_signal(signal.SIGTERM)
        finally:
            print(child.exitcode)
"""


@pytest.mark.parametrize(
    "keys",
    [
        "command_type: python, command: steps.plain",
        "command_type: python, command: steps.plain, warm: false",
        "command_type: python, command: steps.waiting",
        "command_type: notebook, command: n.ipynb",
    ],
)
def test_cancel_runs_the_cleanup(project: Project, keys: str) -> None:
    project.write("steps.py", STEPS)
    cell = {"cell_type": "code", "source": "import steps; steps.plain()"}
    project.write("n.ipynb", json.dumps({"cells": [cell]}))
    pipeline = f"""
        steps:
          warm: {{command_type: python, command: steps.warm}}
          a: {{needs: [warm], {keys}}}
    """
    project.run(pipeline, "--detach")
    wait_until("the step has started", (project / "started").exists)
    project.dagmar("cancel", "r")
    project.dagmar("wait", "r", expect=None)
    assert project.logs("a") == "cleaned up\n"
    assert project.run_log()["steps"]["a"]["status"] == "CANCELLED"


def test_step_and_its_children_end_by_the_signal(project: Project) -> None:
    project.write("steps.py", STEPS)
    project.run("steps: {a: {command_type: python, command: steps.signalled}}", expect=1)
    assert project.logs("a") == f"{-signal.SIGTERM}\n"
    assert "SIGTERM" in project.run_log()["steps"]["a"]["attempts"][0]["message"]
