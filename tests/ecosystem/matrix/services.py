"""MinIO, PostgreSQL, SQLite and MLflow, shared by all runs.

Dagmar reaches the servers through proxies, and the tests' own clients reach them directly.
"""

import sqlite3
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import boto3
import psycopg
from mlflow import MlflowClient

from harness import User
from matrix.processes import Daemon, free_port
from matrix.proxy import Proxy

BUCKET = "runs"
#: The store of exported runs, which is never down.
WORK_BUCKET = "work"

_ACCESS_KEY = "matrix"
_SECRET_KEY = "matrix-password"


class Services:
    def __init__(self, user: User, cleanup: ExitStack) -> None:
        self._user = user
        self._cleanup = cleanup
        self.proxies: dict[str, Proxy] = {}
        self._start_mlflow()
        self._start_minio()
        self._start_postgres()

        self._sqlite_file = user.home / "sqlite/runs.db"
        self._sqlite_file.parent.mkdir()
        self._sqlite_file.touch()
        user.own(self._sqlite_file.parent)
        self.sqlite_url = f"sqlite:{self._sqlite_file}"
        self._sqlite_lock = sqlite3.connect(self._sqlite_file, timeout=60, check_same_thread=False)

    @contextmanager
    def outage(self) -> Iterator[None]:
        """Takes all servers down, and locks the SQLite file."""
        self._sqlite_lock.execute("BEGIN EXCLUSIVE")
        for proxy in self.proxies.values():
            proxy.is_up = False
        try:
            yield
        finally:
            self._sqlite_lock.rollback()
            for proxy in self.proxies.values():
                proxy.restore()

    def restore_after_next_refusal(self) -> None:
        """Ends an outage for a client that keeps trying, but not before it has noticed."""
        self._sqlite_lock.rollback()
        for proxy in self.proxies.values():
            if not proxy.is_up:
                proxy.on_refusal = proxy.restore

    @contextmanager
    def broken_source(self) -> Iterator[None]:
        """Makes steps fail. A parameter would not do: if it changes, a retry keeps no step."""
        self._source.is_up = False
        try:
            yield
        finally:
            self._source.restore()

    def query(self, database: str, sql: str) -> list[dict[str, Any]]:
        if database == "sqlite":
            connection = sqlite3.connect(self._sqlite_file)
        else:
            connection = psycopg.connect(self._direct_postgres_url)
        with closing(connection):
            cursor = connection.execute(sql)
            columns = [column[0] for column in cursor.description]
            return [dict(zip(columns, row, strict=True)) for row in cursor]

    def _serve(self, name: str, port: int, argv: list[str], variables: dict[str, str]) -> Daemon:
        daemon = Daemon(self._user, argv, variables)
        self._cleanup.callback(daemon.stop)
        daemon.wait_for_port(port)
        self.proxies[name] = Proxy(port)
        return daemon

    def _start_mlflow(self) -> None:
        port = free_port()
        argv = [sys.executable, "-m", "mlflow", "server", f"--port={port}", "--workers=1"]
        argv += ["--backend-store-uri=sqlite:///mlflow.db"]
        self._serve("mlflow", port, argv, {"MLFLOW_SERVER_ENABLE_JOB_EXECUTION": "false"})
        self.mlflow_url = f"http://{self.proxies['mlflow'].address}"
        self.mlflow = MlflowClient(f"http://127.0.0.1:{port}")
        # The first request is slow.
        self.mlflow.search_experiments()

    def _start_minio(self) -> None:
        port = free_port()
        variables = {
            "MINIO_ROOT_USER": _ACCESS_KEY,
            "MINIO_ROOT_PASSWORD": _SECRET_KEY,
            "MINIO_BROWSER": "off",
        }
        argv = ["minio", "server", f"--address=127.0.0.1:{port}", "minio"]
        self._serve("s3", port, argv, variables)
        self.s3_url = f"http://{self.proxies['s3'].address}"
        self._source = Proxy(port)
        self.source_url = f"http://{self._source.address}/minio/health/live"

        self.variables = {
            "AWS_ACCESS_KEY_ID": _ACCESS_KEY,
            "AWS_SECRET_ACCESS_KEY": _SECRET_KEY,
            "AWS_REGION": "us-east-1",
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}",
        }
        session = boto3.Session(_ACCESS_KEY, _SECRET_KEY, region_name="us-east-1")
        self.s3 = session.client("s3", endpoint_url=self.variables["AWS_ENDPOINT_URL"])
        for bucket in (BUCKET, WORK_BUCKET):
            self.s3.create_bucket(Bucket=bucket)

    def _start_postgres(self) -> None:
        # Debian keeps these programs out of PATH. Elsewhere, the directory is empty.
        programs = max(Path("/usr/lib/postgresql").glob("*/bin"), default=Path())
        port = free_port()
        initdb = [str(programs / "initdb"), "-Dpostgres", "-Udagmar", "-Atrust", "--no-sync"]
        self._user.run(initdb, self._user.home, {})

        argv = [str(programs / "postgres"), "-Dpostgres", "-F", "-k", "", f"-p{port}"]
        daemon = self._serve("postgres", port, argv, {})
        self.postgres_url = f"postgres://dagmar@{self.proxies['postgres'].address}/postgres"
        self._direct_postgres_url = f"postgres://dagmar@127.0.0.1:{port}/postgres"
        check = [str(programs / "pg_isready"), "-d", self._direct_postgres_url]
        daemon.wait_until(lambda: self._user.attempt(check, self._user.home, {}).returncode == 0)
