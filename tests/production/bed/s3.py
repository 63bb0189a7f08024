"""Real S3 servers. Scenarios inspect them with s5cmd, past the proxy and without Dagmar."""

import json
import socket
import time
from pathlib import Path

from bed.processes import Daemon, attempt, free_port, run

BUCKET = "production"
_KEY_ID = "test-bed"
_SECRET = "secret-of-the-test-bed"


def client_variables(port: int) -> dict[str, str]:
    """Returns what Dagmar and s5cmd need to use the server or the proxy at `port`."""
    return {
        "AWS_ACCESS_KEY_ID": _KEY_ID,
        "AWS_SECRET_ACCESS_KEY": _SECRET,
        "AWS_REGION": "us-east-1",
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}",
        "S3_ENDPOINT_URL": f"http://127.0.0.1:{port}",
    }


def _minio(data: Path, port: int, log: Path) -> Daemon:
    variables = {
        "HOME": str(data.parent),
        "MINIO_ROOT_USER": _KEY_ID,
        "MINIO_ROOT_PASSWORD": _SECRET,
        "MINIO_BROWSER": "off",
        "MINIO_UPDATE": "off",
    }
    return Daemon(
        ["minio", "server", "--quiet", f"--address=127.0.0.1:{port}", data], log, variables
    )


def _seaweedfs(data: Path, port: int, log: Path) -> Daemon:
    identity = {
        "name": _KEY_ID,
        "credentials": [{"accessKey": _KEY_ID, "secretKey": _SECRET}],
        "actions": ["Admin", "Read", "Write", "List"],
    }
    identities = data / "identities.json"
    identities.write_text(json.dumps({"identities": [identity]}))

    command = [
        "weed",
        "server",
        f"-dir={data}",
        "-ip=127.0.0.1",
        "-ip.bind=127.0.0.1",
        "-master.volumeSizeLimitMB=1000",
        "-master.telemetry=false",
        "-volume.max=100",
        "-s3",
        f"-s3.config={identities}",
        f"-s3.port={port}",
        f"-s3.port.grpc={free_port()}",
        "-s3.port.iceberg=0",
    ]
    for service in ["master", "volume", "filer"]:
        command.append(f"-{service}.port={free_port()}")
        command.append(f"-{service}.port.grpc={free_port()}")
    return Daemon(command, log)


SERVERS = {"minio": _minio, "seaweedfs": _seaweedfs}


class S3Server:
    """One of `SERVERS`, with one bucket."""

    def __init__(self, kind: str, root: Path) -> None:
        data = root / "s3"
        data.mkdir(mode=0o700)
        self._kind = kind
        self.port = free_port()
        self.daemon = SERVERS[kind](data, self.port, root / "s3.log")
        self._variables = client_variables(self.port)

    def start(self) -> None:
        self.daemon.start()
        self.daemon.wait_until(self._is_listening, "the S3 server to listen")
        self.s5cmd("mb", f"s3://{BUCKET}")

        if self._kind == "seaweedfs":
            # A new server stalls writes while it waits for more volume servers to join.
            time.sleep(20)
        self.s5cmd("cp", __file__, f"s3://{BUCKET}/first")
        self.s5cmd("rm", f"s3://{BUCKET}/first")

    def s5cmd(self, *arguments: object) -> str:
        return run("s5cmd", *arguments, variables=self._variables)

    def objects(self) -> dict[str, int]:
        """Returns the size of each object by its URL."""
        listing = attempt("s5cmd", "--json", "ls", f"s3://{BUCKET}/*", variables=self._variables)
        # s5cmd treats an empty bucket as an error.
        assert listing.returncode == 0 or "no object found" in listing.stderr, listing.stderr
        entries = [json.loads(line) for line in listing.stdout.splitlines()]
        return {entry["key"]: entry.get("size", 0) for entry in entries}

    def _is_listening(self) -> bool:
        with socket.socket() as connection:
            return connection.connect_ex(("127.0.0.1", self.port)) == 0
