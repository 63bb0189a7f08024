"""Servers that run beside the tests."""

import socket
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from harness import User

_PATIENCE_SECONDS = 300

#: The sandbox has no other servers, and the kernel gives higher ports to clients.
_ports = iter(range(20_000, 30_000))


def free_port() -> int:
    return next(_ports)


def wait_until(condition: Callable[[], bool], explain: Callable[[], str]) -> None:
    deadline = time.monotonic() + _PATIENCE_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            pytest.fail(explain(), pytrace=False)
        time.sleep(0.2)


class Daemon:
    """A process whose log is in the user's home directory."""

    def __init__(
        self, user: User, argv: list[str], variables: dict[str, str], as_root: bool = False
    ) -> None:
        self._argv = argv
        self._options = {} if as_root else user.process_options(user.home, variables)
        logs = tempfile.mkdtemp(prefix=f"{Path(argv[0]).name}-", dir=user.home)
        self._log = Path(logs) / "log"
        self.start()

    def start(self) -> None:
        with self._log.open("a") as log:
            self._process = subprocess.Popen(self._argv, stdout=log, stderr=log, **self._options)

    def wait_until(self, condition: Callable[[], bool]) -> None:
        wait_until(lambda: self._process.poll() is not None or condition(), self._explain)
        if self._process.poll() is not None:
            pytest.fail(self._explain(), pytrace=False)

    def wait_for_port(self, port: int) -> None:
        def is_listening() -> bool:
            with socket.socket() as client:
                return client.connect_ex(("127.0.0.1", port)) == 0

        self.wait_until(is_listening)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def stop(self) -> None:
        self._process.terminate()
        self._process.wait(_PATIENCE_SECONDS)

    def _explain(self) -> str:
        return f"{self._argv} has not started:\n{self._log.read_text()}"
