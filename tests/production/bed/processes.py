"""Starts programs, and waits for conditions."""

import os
import random
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")

#: Seconds after which a wait counts as a hang. A slow machine must never reach this.
PATIENCE = float(os.environ.get("DAGMAR_PATIENCE", "600"))

#: Programs inherit nothing from the caller, who may have credentials or an HTTP proxy.
BASE_VARIABLES = {
    "PATH": f"/usr/bin:/bin:{os.environ['PATH']}",
    "LANG": "C.UTF-8",
    # A worker without credentials asks for the IAM role of its host. Nothing listens on this port.
    "AWS_METADATA_ENDPOINT": "http://127.0.0.1:1",
}

_port_reservations: list[socket.socket] = []


def free_port() -> int:
    """Returns a port that no other bed takes, even while its server restarts."""
    while True:
        # The kernel gives only higher ports to outgoing connections.
        port = random.randrange(10_000, 30_000)
        reservation = socket.socket(socket.AF_UNIX)
        try:
            reservation.bind(f"\0dagmar-bed-port-{port}")
            socket.create_server(("127.0.0.1", port)).close()
        except OSError:
            reservation.close()
            continue
        _port_reservations.append(reservation)
        return port


def wait_until(condition: Callable[[], T | None], what: str, seconds: float = PATIENCE) -> T:
    """Returns the first true result of `condition`."""
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited {seconds:.0f} s in vain for {what}"
        time.sleep(0.2)
    return result


def attempt(
    *command: object, variables: dict[str, str] | None = None, cwd: Path | None = None
) -> subprocess.CompletedProcess[str]:
    """Runs a command that may fail."""
    return subprocess.run(
        [str(word) for word in command],
        env=BASE_VARIABLES | (variables or {}),
        cwd=cwd,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        errors="replace",
        timeout=PATIENCE,
        check=False,
    )


def run(*command: object, variables: dict[str, str] | None = None, cwd: Path | None = None) -> str:
    """Runs a command that must succeed, and returns its output."""
    result = attempt(*command, variables=variables, cwd=cwd)
    if result.returncode != 0:
        raise AssertionError(
            f"`{' '.join(result.args)}` exited with {result.returncode}:\n"
            f"{result.stdout[-2000:]}{result.stderr[-2000:]}"
        )
    return result.stdout


class Daemon:
    """A program in the background, which can be stopped and started again."""

    def __init__(
        self, command: Sequence[object], log: Path, variables: dict[str, str] | None = None
    ) -> None:
        self.command = [str(word) for word in command]
        self.log = log
        self.log.touch()
        self.cwd = log.parent
        self.variables = BASE_VARIABLES | (variables or {})
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        assert not self.is_running()
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                self.command,
                env=self.variables,
                cwd=self.cwd,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def stop(self, signal_number: int = signal.SIGTERM) -> None:
        if self.process is not None:
            self.process.send_signal(signal_number)
            self.process.wait(PATIENCE)

    def kill(self) -> None:
        self.stop(signal.SIGKILL)

    def output(self) -> str:
        return self.log.read_text(errors="replace")

    def io_counter(self, name: str) -> int:
        """Returns a counter of /proc/PID/io, such as `rchar`."""
        assert self.process is not None
        lines = Path(f"/proc/{self.process.pid}/io").read_text().splitlines()
        counters = dict(line.split(": ") for line in lines)
        return int(counters[name])

    def wait_until(self, condition: Callable[[], object], what: str) -> None:
        """Waits for `condition`, but fails at once if the program exits."""

        def holds() -> object:
            assert self.is_running(), f"{self.log.stem} has exited:\n{self.output()[-2000:]}"
            return condition()

        wait_until(holds, what)
