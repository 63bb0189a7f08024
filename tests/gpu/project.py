"""Runs the pipelines of `programs`, as plain Python or in Dagmar."""

import json
import shutil
import subprocess
import tempfile
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from harness import User

PROGRAMS = Path(__file__).parent / "programs"
PATIENCE_SECONDS = 60


def wait_until(condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            pytest.fail(f"timed out waiting until {what}")
        time.sleep(0.1)


@dataclass(frozen=True)
class Gpu:
    uuid: str

    def query(self, field: str) -> int:
        command = ["nvidia-smi", f"--id={self.uuid}", f"--query-gpu={field}"]
        return int(subprocess.check_output([*command, "--format=csv,noheader,nounits"]))

    def used_fraction(self) -> float:
        return self.query("memory.used") / self.query("memory.total")


@dataclass(frozen=True)
class Run:
    id: str
    has_succeeded: bool
    #: What `dagmar run` has printed, including the logs of the steps.
    output: str


class Project:
    """A fresh copy of the programs. A `target` is a pipeline or a task, as `MODULE:NAME`."""

    def __init__(self, user: User, variables: dict[str, str]) -> None:
        self._user = user
        self.variables = variables
        self.root = Path(tempfile.mkdtemp(prefix="project-", dir=user.home))
        shutil.copytree(PROGRAMS, self.root, dirs_exist_ok=True)
        user.own(self.root)

    def by_hand(self, target: str) -> Any:
        module, name = target.split(":")
        return self.evaluate(module, f"{module}.{name}()")

    def evaluate(self, module: str, expression: str) -> Any:
        program = f"import json, {module}; print(json.dumps({expression}))"
        return json.loads(self._user.run(["python3", "-c", program], self.root, self.variables))

    def dagmar(self, *arguments: str) -> str:
        return self._user.run(["dagmar", *arguments], self.root, self.variables)

    def attempt(self, target: str, **parameters: object) -> Run:
        """Waits for a run that may fail."""
        run_id = _new_run_id()
        argv = ["dagmar", *_run_command(run_id, target, parameters), "--logs"]
        process = self._user.attempt(argv, self.root, self.variables)
        return Run(run_id, process.returncode == 0, process.stdout + process.stderr)

    def run(self, target: str, **parameters: object) -> Run:
        run = self.attempt(target, **parameters)
        if not run.has_succeeded:
            pytest.fail(run.output, pytrace=False)
        return run

    def submit(self, target: str, **parameters: object) -> str:
        """Starts a run in the background, and returns its ID."""
        run_id = _new_run_id()
        self.dagmar(*_run_command(run_id, target, parameters), "--detach")
        return run_id

    def result(self, run_id: str) -> Any:
        return self.evaluate("dagmar", f"dagmar.Run({run_id!r}).wait().result")

    def in_dagmar(self, target: str, **parameters: object) -> Any:
        return self.result(self.run(target, **parameters).id)


def _new_run_id() -> str:
    return f"run-{uuid.uuid4().hex[:12]}"


def _run_command(run_id: str, target: str, parameters: dict[str, object]) -> list[str]:
    command = ["run", target.replace(":", ".py:"), "--run-id", run_id]
    for name, value in parameters.items():
        command += ["-p", f"{name}={value}"]
    return command
