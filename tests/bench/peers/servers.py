"""Starts the servers that some engines need.

Each function returns, once its server responds, the environment variables that clients need.
"""

import contextlib
import json
import socket
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import IO

HOST = "127.0.0.1"
PREFECT_PORT = 26000
TEMPORAL_PORT = 26001
START_TIMEOUT_S = 90

Env = dict[str, str]


@dataclass(frozen=True)
class Launcher:
    """Runs commands in a server's directory and environment."""

    directory: Path
    env: Env
    log: IO[bytes]

    def spawn(self, command: str) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            command.split(),
            cwd=self.directory,
            env=self.env,
            stdin=subprocess.DEVNULL,
            stdout=self.log,
            stderr=self.log,
            start_new_session=True,
        )

    def run(self, command: str) -> None:
        if status := self.spawn(command).wait(START_TIMEOUT_S):
            raise subprocess.CalledProcessError(status, command)

    def serve(self, command: str, probe: Callable[[], None]) -> None:
        """Starts a server, and waits until `probe` no longer raises."""
        server = self.spawn(command)
        deadline = time.monotonic() + START_TIMEOUT_S
        while server.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(OSError, subprocess.SubprocessError):
                probe()
                return
            time.sleep(0.1)
        raise OSError(f"the server did not start: {command}")


def dagmar(launcher: Launcher) -> Env:
    launcher.run("dagmar dev --nodes 3 --workers 2 --detach --data dev")
    cluster = json.loads((launcher.directory / "dev/cluster.json").read_text())
    leader = next(member for member in cluster["coordinators"] if member.get("leads"))
    return {"DAGMAR_ADDR": leader["address"], "DAGMAR_TOKEN_FILE": cluster["token_file"]}


def prefect(launcher: Launcher) -> Env:
    launcher.serve(
        f"prefect server start --host {HOST} --port {PREFECT_PORT} --no-ui --analytics-off",
        probe=lambda: socket.create_connection((HOST, PREFECT_PORT), timeout=1).close(),
    )
    return {"PREFECT_API_URL": f"http://{HOST}:{PREFECT_PORT}/api"}


def temporal(launcher: Launcher) -> Env:
    address = f"{HOST}:{TEMPORAL_PORT}"
    describe = f"temporal operator namespace describe --namespace default --address {address}"
    launcher.serve(
        f"temporal server start-dev --headless --ip {HOST} --port {TEMPORAL_PORT}"
        " --db-filename db --log-level error",
        probe=lambda: launcher.run(describe),
    )
    return {"TEMPORAL_ADDRESS": address}
