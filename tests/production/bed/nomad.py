"""A real Nomad agent, and a Docker engine for it, which run the jobs of deploy/nomad."""

import json
import re
import shutil
from pathlib import Path
from typing import Any

from bed.processes import Daemon, attempt, free_port, run, wait_until

_JOBS = Path(__file__).parents[3] / "deploy" / "nomad"

#: The user of the coordinator's image.
_UID = 1000


class Docker(Daemon):
    """An engine of its own, which leaves the network of the machine alone."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.host = f"unix://{root}/socket"
        command = [
            "dockerd",
            f"--host={self.host}",
            f"--data-root={root}/data",
            f"--exec-root={root}/run",
            f"--pidfile={root}/pid",
            "--bridge=none",
            "--iptables=false",
            "--ip-forward=false",
        ]
        super().__init__(command, root / "docker.log")

    def import_coordinator(self, program: Path) -> str:
        """Makes an image like that of deploy/docker/Dockerfile, whose base needs a registry."""
        tree = self.root / "image"
        libraries = re.findall(r"/\S+", run("ldd", program))
        files = {path: path for path in [*libraries, "/etc/ssl/certs/ca-certificates.crt"]}
        for path, source in (files | {"/usr/bin/dagmar": program}).items():
            copy = tree / path.lstrip("/")
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source, copy)
        archive = self.root / "image.tar"
        run("tar", "--create", f"--file={archive}", f"--directory={tree}", ".")

        docker = ["docker", f"--host={self.host}"]
        self.wait_until(lambda: attempt(*docker, "version").returncode == 0, "Docker")
        image = "dagmar-coordinator:test"
        changes = [
            f"USER {_UID}:{_UID}",
            "ENV XDG_RUNTIME_DIR=/data",
            'ENTRYPOINT ["/usr/bin/dagmar"]',
        ]
        run(*docker, "import", *(f"--change={change}" for change in changes), archive, image)
        return image


class Nomad(Daemon):
    """One agent that is both server and client."""

    def __init__(self, root: Path, docker: Docker | None = None) -> None:
        self.root = root
        self.volume = root / "volume"
        self.volume.mkdir(mode=0o700)
        shutil.chown(self.volume, _UID, _UID)

        port = free_port()
        config = root / "agent.hcl"
        config.write_text(f"""
            disable_update_check = true
            ports {{ http = {port}, rpc = {free_port()}, serf = {free_port()} }}
            plugin "raw_exec" {{ config {{ enabled = true }} }}
            client {{
              max_kill_timeout = "15m"
              cpu_total_compute = 4000
              host_volume "dagmar" {{ path = "{self.volume}" }}
              options = {{
                "driver.allowlist" = "{"docker" if docker else "raw_exec"}"
                "fingerprint.denylist" = "env_aws,env_azure,env_digitalocean,env_gce"
              }}
            }}
        """)
        variables = {"NOMAD_ADDR": f"http://127.0.0.1:{port}"}
        if docker:
            variables["DOCKER_HOST"] = docker.host
        command = [
            "nomad",
            "agent",
            "-dev",
            "-bind=127.0.0.1",
            "-log-level=info",
            f"-config={config}",
            f"-data-dir={root}/data",
        ]
        super().__init__(command, root / "nomad.log", variables)

    def __enter__(self) -> "Nomad":
        self.start()
        self.wait_until(
            lambda: "ready" in attempt("nomad", "node", "status", variables=self.variables).stdout,
            "the Nomad client",
        )
        return self

    def __exit__(self, *_: object) -> None:
        # pytest shows this only if the scenario has failed.
        for log in [self.log, *self.root.glob("data/alloc/*/alloc/logs/*.stderr.0")]:
            print(f"--- the end of {log.name}\n{log.read_text()[-2500:]}")
        # A development agent stops its tasks when it exits.
        self.stop()

    def call(self, *arguments: object) -> str:
        return run("nomad", *arguments, variables=self.variables)

    def run_job(self, name: str, replacements: dict[str, object], **variables: Any) -> None:
        """Runs a shipped job, in which only paths and addresses of the host are replaced."""
        text = (_JOBS / name).read_text()
        for old, new in (replacements | {"0.0.0.0": "127.0.0.1"}).items():
            assert old in text
            text = text.replace(old, str(new))
        (self.root / name).write_text(text)

        values = self.root / "variables.json"
        values.write_text(json.dumps(variables))
        self.call("job", "run", "-detach", f"-var-file={values}", self.root / name)

    def wait_until_healthy(self, job: str) -> None:
        def is_healthy() -> bool:
            for allocation in json.loads(self.call("job", "allocs", "-json", job)):
                assert allocation["ClientStatus"] != "failed", allocation["TaskStates"]
                if (allocation.get("DeploymentStatus") or {}).get("Healthy"):
                    return True
            return False

        wait_until(is_healthy, f"the health check of {job}")
