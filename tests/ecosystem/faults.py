"""A cluster whose machines can be killed, and a server that shows which calls have really run."""

import contextlib
import json
import math
import os
import shlex
import signal
import threading
import time
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from harness import User

WAIT_SECONDS_MAX = 180
RESPONSE_SECONDS = 0.05


def wait_until(description: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {description}"
        time.sleep(0.2)


class SlowServer(ThreadingHTTPServer):
    """Answers with the length of the path. It can hold requests, which stops a run half way."""

    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        #: The path of every request, in order of arrival.
        self.paths: list[str] = []
        self._limit = math.inf
        self._changed = threading.Condition()

    def hold_after(self, requests: float) -> None:
        with self._changed:
            self._limit = requests
            self._changed.notify_all()

    def release(self) -> None:
        self.hold_after(math.inf)

    def is_holding(self) -> bool:
        return len(self.paths) > self._limit

    def admit(self, path: str) -> None:
        with self._changed:
            position = len(self.paths)
            self.paths.append(path)
            self._changed.wait_for(lambda: position < self._limit)


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.server.admit(self.path)
        time.sleep(RESPONSE_SECONDS)
        # The client may have been killed meanwhile.
        with contextlib.suppress(ConnectionError):
            self.send_response_only(200)
            self.end_headers()
            self.wfile.write(b"%d" % len(self.path))


class Cluster:
    """Three coordinators and two workers."""

    def __init__(self, user: User) -> None:
        self._user = user
        self._dev("--detach", "--nodes", "3", "--workers", "2")
        exports = shlex.split(self._dev("env"))
        self.variables = dict(word.split("=", 1) for word in exports if "=" in word)

    def stop(self) -> None:
        self._dev("stop")

    def kill_leader(self) -> None:
        self._dev("kill", "leader")

    def reboot(self, *workers: str) -> None:
        """Kills these workers together with their steps, and starts them again."""
        members = json.loads((self._user.home / "cluster/cluster.json").read_text())
        daemons = {worker["name"]: worker["pid"] for worker in members["workers"]}
        descendants = [pid for name in workers for pid in _freeze(daemons[name])]
        for pid in descendants:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for name in workers:
            self._dev("kill", name)
            self._dev("start", name)

    def _dev(self, *arguments: str) -> str:
        argv = ["dagmar", "dev", *arguments, "--data", "cluster"]
        return self._user.run(argv, self._user.home, {})


def _freeze(pid: int) -> list[int]:
    """Stops a process and its descendants, so that none sees another die. Returns the latter."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGSTOP)
    descendants = []
    for child in _children(pid):
        descendants += [child, *_freeze(child)]
    return descendants


def _children(pid: int) -> list[int]:
    children = []
    for status in Path("/proc").glob("[0-9]*/status"):
        with contextlib.suppress(OSError):
            if f"\nPPid:\t{pid}\n" in status.read_text():
                children.append(int(status.parent.name))
    return children
