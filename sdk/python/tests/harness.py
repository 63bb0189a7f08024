"""Runs the `dagmar` binary and Python programs in a temporary project directory."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import shutil
import signal
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

FIXTURES = Path(__file__).resolve().parent / "fixtures"
SDK = FIXTURES.parents[1]
REPOSITORY = SDK.parents[1]

#: Far longer than any test needs, even on a loaded machine.
TIMEOUT_SECONDS = 120

Result = subprocess.CompletedProcess[str]
T = TypeVar("T")


def wait_until(description: str, probe: Callable[[], T | None]) -> T:
    """Polls `probe` until it returns a true value."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not (result := probe()):
        assert time.monotonic() < deadline, f"timed out waiting until {description}"
        time.sleep(0.01)
    return result


class Project:
    def __init__(self, root: Path, binary: Path) -> None:
        root.mkdir()
        self.root = root.resolve()
        self.binary = binary
        self._started: list[subprocess.Popen[str]] = []

    def __truediv__(self, name: str) -> Path:
        return self.root / name

    def write(self, name: str, text: str = "", *, executable: bool = False) -> None:
        """Writes dedented text to a file, creating its directories."""
        path = self / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(textwrap.dedent(text), encoding="utf-8")
        if executable:
            path.chmod(0o755)

    def read(self, name: str) -> str:
        """The content of a file, or "" if it does not exist."""
        path = self / name
        return path.read_text(encoding="utf-8") if path.exists() else ""

    def copy_fixture(self, name: str) -> None:
        """Copies a file, or the content of a directory, from `fixtures` into the project."""
        source = FIXTURES / name
        if source.is_dir():
            shutil.copytree(source, self.root, dirs_exist_ok=True)
        else:
            shutil.copy(source, self.root)

    def python(
        self, *args: str | Path, check: bool = True, env: dict[str, str] | None = None
    ) -> Result:
        """Runs Python with the SDK on its search path."""
        env = {"PYTHONPATH": str(SDK / "src"), "PYTHONDONTWRITEBYTECODE": "1", **(env or {})}
        result = self._execute([sys.executable, *args], env)
        assert not check or result.returncode == 0, result.stderr
        return result

    def dagmar(self, *args: str, expect: int | None = 0) -> Result:
        """Runs a command, and asserts its exit code unless `expect` is None."""
        result = self._execute([self.binary, *args], {})
        assert expect in (None, result.returncode), result.stdout + result.stderr
        return result

    def run(self, pipeline: str, *args: str, run_id: str = "r", expect: int | None = 0) -> Result:
        """Writes `pipeline.yaml` and runs it."""
        self.write("pipeline.yaml", pipeline)
        return self.dagmar("run", "--run-id", run_id, *args, expect=expect)

    def start(self, *args: str, log: str = "log") -> subprocess.Popen[str]:
        """Starts a command in the background, with its output in the file `log`."""
        with (self / log).open("w") as output:
            process = subprocess.Popen(
                [self.binary, *args],
                cwd=self.root,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                text=True,
            )
        self._started.append(process)
        return process

    def start_coordinator(self) -> str:
        """Starts a coordinator in the directory `c`, and returns its address once it serves."""
        self.start("coordinator", "--data", "c", "--listen", "127.0.0.1:0", log="coordinator.log")
        address = wait_until("the coordinator listens", lambda: self.read("c/address").strip())

        # The port is open already, but the response comes only when the start is complete.
        connection = http.client.HTTPConnection(address, timeout=TIMEOUT_SECONDS)
        with contextlib.closing(connection):
            connection.request("GET", "/livez")
            connection.getresponse().read()
        return address

    def logs(self, step: str, run_id: str = "r") -> str:
        """The output of a step."""
        result = self.dagmar("logs", f"{run_id}/{step}", expect=None)
        return result.stdout + result.stderr

    def run_log(self, run_id: str = "r") -> Any:
        return json.loads(self.dagmar("show", run_id, "-o", "json").stdout)

    def wait_until_idle(self) -> None:
        wait_until("no process is left in the project", lambda: not self._processes())

    def close(self) -> None:
        """Kills the processes that a test has left running in the project."""

        def kill_all() -> bool:
            pids = self._processes()
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            return not pids

        wait_until("all processes are killed", kill_all)
        for process in self._started:
            process.kill()
            process.wait()

    def _processes(self) -> list[int]:
        pids = []
        for cwd in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if (cwd / "cwd").readlink().is_relative_to(self.root):
                    pids.append(int(cwd.name))
        return [pid for pid in pids if pid != os.getpid()]

    def _execute(self, command: list[str | Path], env: dict[str, str]) -> Result:
        return subprocess.run(
            command,
            cwd=self.root,
            env={**os.environ, **env},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            timeout=TIMEOUT_SECONDS,
            check=False,
        )
