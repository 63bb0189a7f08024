"""The places in which a pipeline can run. Only the configuration differs between them."""

import json
import shutil
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness import User
from matrix.containers import IMAGE
from matrix.processes import Daemon, free_port, wait_until
from matrix.services import BUCKET, Services

PIPELINES = Path(__file__).parent / "pipelines"
SECRET = "tok-4f9a2c"


@dataclass
class Run:
    """A run in a project of its own. Its destinations are shared with all other runs."""

    id: str
    root: Path
    #: "postgres", "sqlite" or "s3". A run has only one.
    run_log_store: str
    #: For `dagmar run`, without the ID.
    arguments: list[str]


class Place:
    """The user's own machine. Other places override what they do differently."""

    def __init__(self, user: User, services: Services, docker_host: str | None = None) -> None:
        self.user = user
        self.services = services
        self.variables = services.variables | {"API_TOKEN": SECRET}
        self._has_containers = docker_host is not None
        if docker_host:
            self.variables["DOCKER_HOST"] = docker_host

    def executor(self) -> dict[str, Any]:
        if self._has_containers:
            return {"type": "local-container", "docker_image": IMAGE}
        return {"type": "local"}

    def destinations(self, run_log_store: str) -> dict[str, Any]:
        bucket = {"type": "s3", "bucket": BUCKET, "endpoint_url": self.services.s3_url}
        run_log_stores = {
            "postgres": {"type": "database", "url": self.services.postgres_url},
            "sqlite": {"type": "database", "url": self.services.sqlite_url},
            "s3": bucket | {"prefix": "logs"},
        }
        return {
            "run_log_store": run_log_stores[run_log_store],
            "catalog": bucket | {"prefix": "artifacts"},
            "experiment_tracker": {"type": "mlflow", "server_url": self.services.mlflow_url},
        }

    def prepare(self, run_id: str, pipeline: str, run_log_store: str, *arguments: str) -> Run:
        """Copies a pipeline into a new project, with the configuration of this place."""
        root = Path(tempfile.mkdtemp(prefix=f"{run_id}-", dir=self.user.home)) / pipeline
        shutil.copytree(PIPELINES / pipeline, root)
        destinations = self.destinations(run_log_store)
        (root / "services.yaml").write_text(json.dumps(destinations))
        (root / "place.yaml").write_text(json.dumps(destinations | {"executor": self.executor()}))
        self.user.own(root.parent)

        [file] = root.glob("pipeline.*")
        return Run(run_id, root, run_log_store, [file.name, "-c", "place.yaml", *arguments])

    def execute(self, run: Run) -> None:
        """Returns when the run has ended, whether it has succeeded or not."""
        self.attempt(run, "run", *run.arguments, "--run-id", run.id)

    def retry(self, run: Run, *arguments: str) -> None:
        is_exported = not self.executor()["type"].startswith("local")
        configuration = ["-c", "services.yaml"] if is_exported else []
        self.attempt(run, "retry", run.id, *configuration, *arguments)

    def restart(self) -> None:
        """Kills and starts whatever keeps running between commands."""

    def catch_up(self, run: Run) -> None:
        """Does what a user has to do after an outage."""
        self.attempt(run, "deliver")

    def wait_for_deliveries(self, run: Run) -> None:
        """Without a daemon, they are over when the command returns."""

    def deliver_again(self, run: Run) -> None:
        self.dagmar(run, "deliver", run.id)

    def owed(self, run: Run) -> list[dict[str, Any]]:
        listing = json.loads(self.dagmar(run, "deliver", "--dry-run", "-o", "json"))
        return [delivery for delivery in listing["deliveries"] if delivery["run_id"] == run.id]

    def close(self) -> None:
        """Stops the daemons of this place."""

    def dagmar(self, run: Run, *arguments: str) -> str:
        """Runs a command that must succeed, and returns its output."""
        return self.user.run(["dagmar", *arguments], run.root, self.variables)

    def attempt(self, run: Run, *arguments: str) -> subprocess.CompletedProcess[str]:
        result = self.user.attempt(["dagmar", *arguments], run.root, self.variables)
        # pytest shows this if the test fails.
        print("$ dagmar", *arguments)
        print(result.stdout + result.stderr)
        return result


class Cluster(Place):
    """A coordinator that defines the destinations by name, and a worker."""

    def __init__(self, user: User, services: Services, docker_host: str | None = None) -> None:
        super().__init__(user, services, docker_host)
        self._port = free_port()
        address = f"127.0.0.1:{self._port}"
        data = user.home / f"cluster-{self._port}"
        token = f"{data}/coordinator/token"

        coordinator = [
            "dagmar",
            "coordinator",
            f"--data={data}/coordinator",
            f"--listen={address}",
            f"--run-log-store=postgres={services.postgres_url}",
            f"--run-log-store=sqlite={services.sqlite_url}",
            f"--run-log-store=s3=s3://{BUCKET}/logs?endpoint={services.s3_url}",
            f"--catalog=team=s3://{BUCKET}/artifacts?endpoint={services.s3_url}",
            f"--tracker=team={services.mlflow_url}",
        ]
        self._coordinator = Daemon(user, coordinator, services.variables)
        self._coordinator.wait_until(Path(token).exists)
        self._coordinator.wait_for_port(self._port)

        # Only the coordinator can write to the bucket, and only the worker has the secret.
        worker = [
            "dagmar",
            "worker",
            f"--data={data}/worker",
            f"--join={address}",
            f"--token-file={token}",
            "--secret=API_TOKEN",
        ]
        worker_variables = {"API_TOKEN": SECRET}
        if docker_host:
            worker_variables["DOCKER_HOST"] = docker_host
        self._worker = Daemon(user, worker, worker_variables)
        self.variables = {"DAGMAR_ADDR": address, "DAGMAR_TOKEN_FILE": token}

    def destinations(self, run_log_store: str) -> dict[str, Any]:
        return {
            "run_log_store": {"name": run_log_store},
            "catalog": {"name": "team"},
            "experiment_tracker": {"name": "team"},
        }

    def restart(self) -> None:
        self._coordinator.kill()
        self._coordinator.start()
        self._coordinator.wait_for_port(self._port)

    def catch_up(self, run: Run) -> None:
        """The coordinator needs no help."""

    def wait_for_deliveries(self, run: Run) -> None:
        def has_settled() -> bool:
            return all(delivery["state"] != "pending" for delivery in self.owed(run))

        wait_until(has_settled, lambda: f"still owed: {self.owed(run)}")

    def close(self) -> None:
        self._worker.stop()
        self._coordinator.stop()
