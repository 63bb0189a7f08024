"""Starts the servers that some engines need.

Each function returns, once its server responds, the environment variables that clients need.
"""

import contextlib
import json
import os
import socket
import subprocess
import time
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO

from machine import CPUS

HOST = "127.0.0.1"
PREFECT_PORT = 26000
TEMPORAL_PORT = 26001
FIRST_WORKER_PORT = 26002
START_TIMEOUT_S = 90
# Makes a worker offer a GPU for `inference`, whose model never opens the device.
STAND_IN_GPU = {"CUDA_VISIBLE_DEVICES": "0"}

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

    def output(self, command: str) -> bytes:
        return subprocess.check_output(
            command.split(),
            cwd=self.directory,
            env=self.env,
            stderr=self.log,
            timeout=START_TIMEOUT_S,
        )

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
    launcher.run("dagmar dev --nodes 3 --detach --data dev")
    cluster = json.loads((launcher.directory / "dev/cluster.json").read_text())
    leader = next(member for member in cluster["coordinators"] if member.get("leads"))
    client_env = {"DAGMAR_ADDR": leader["address"], "DAGMAR_TOKEN_FILE": cluster["token_file"]}

    client = replace(launcher, env=launcher.env | client_env)
    # The worker of `dagmar dev` skips the work of switching to a task user.
    client.run("dagmar dev --data dev kill worker-1 --signal INT")
    client.run("dagmar worker remove worker-1")

    token = launcher.directory / "join-token"
    token.touch(mode=0o600)
    token.write_bytes(client.output(f"dagmar token create worker --quiet --uses {CPUS}"))
    for number in range(CPUS):
        dagmar_worker(launcher, number, leader["address"])
    return client_env


def dagmar_worker(launcher: Launcher, number: int, coordinator: str) -> None:
    """Starts a worker as in production. Together, the workers offer the CPUs that peers have."""
    health = f"{HOST}:{FIRST_WORKER_PORT + number}"
    without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    if number == 0:
        launcher = replace(launcher, env=launcher.env | STAND_IN_GPU)
    launcher.serve(
        f"dagmar worker --name w{number} --data w{number} --cpus 1 --join {coordinator}"
        f" --token-file join-token --metrics-listen {health}",
        probe=lambda: without_proxy.open(f"http://{health}/readyz", timeout=1).close(),
    )


def describe_dagmar_workers() -> str:
    user = "a separate task user" if os.geteuid() == 0 else "their own user"
    return f"{CPUS} with one CPU each, which join with a token and run steps as {user}"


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
