"""The shipped Nomad jobs do real work on a real agent."""

from contextlib import ExitStack

import pytest

from bed.cluster import Bed
from bed.load import Gate, Ledger, MarkedRun, checkpointing_step
from bed.nomad import Docker, Nomad
from bed.processes import free_port, wait_until
from bed.s3 import BUCKET


def run_workers(bed: Bed, nomad: Nomad, edits: dict[str, object], **variables: object) -> None:
    token = nomad.root / "token"
    token.touch(mode=0o600)
    token.write_text(bed.dagmar("token", "create", "worker", "--quiet"))
    host = {
        "7430": free_port(),
        "/usr/bin/dagmar": bed.program,
        "/var/lib/dagmar-worker": nomad.root / "worker",
        "/etc/dagmar/token": token,
    }
    # No scenario may pass because the coordinator has given up on the worker.
    flags = ["--lost-after=1d", "--cpus=4"]
    nomad.run_job(
        "workers.nomad.hcl",
        host | edits,
        coordinator=bed.addresses(),
        extra_args=flags,
        **variables,
    )
    wait_until(lambda: "ready" in bed.dagmar("worker", "ls"), "the worker to join")


@pytest.mark.bed(workers=0)
def test_a_node_drain_lets_steps_finish_or_save_a_checkpoint(bed):
    with Nomad(bed.directory("nomad")) as nomad:
        run_workers(bed, nomad, {}, drain_seconds=40)
        large = {"command": "python3 -c \"b'x' * 1_500_000_000\"", "resources": {"memory": "2GB"}}
        bed.run(bed.project({"steps": {"large": large}}))

        gate = Gate(bed)
        short = MarkedRun(bed, items=2, gate=gate).submit()
        ledger = Ledger(bed)
        long = bed.submit(bed.project({"steps": {"train": checkpointing_step(ledger)}}))
        short.ledger.wait_for(2)
        ledger.wait_for(1)

        bed.add_worker()
        nomad.call("node", "drain", "-self", "-enable", "-detach", "-yes")
        wait_until(lambda: "/0 " in bed.dagmar("worker", "ls"), "the worker to offer no CPUs")
        gate.open()

        short.verify()
        bed.wait(long)
        assert ledger.marks() == ["began", "saved", "continued"]

        nomad.call("node", "drain", "-self", "-disable", "-yes")
        wait_until(lambda: "0/4 " in bed.dagmar("worker", "ls"), "the worker to return")


@pytest.mark.bed(coordinators=1, workers=0)
def test_a_job_update_lets_a_step_finish_that_must_not_run_twice(bed):
    with Nomad(bed.directory("nomad")) as nomad:
        run_workers(bed, nomad, {})
        script = f"echo began; until [ -e {nomad.root}/go ]; do sleep 0.1; done"
        run = bed.submit(bed.project({"steps": {"pay": {"command": script, "idempotent": False}}}))
        wait_until(lambda: "began" in bed.dagmar("logs", run), "the step to begin")

        run_workers(bed, nomad, {}, cache_size="1GB")
        wait_until(lambda: "/0 " in bed.dagmar("worker", "ls"), "the worker to offer no CPUs")
        (nomad.root / "go").touch()
        bed.wait(run)
        wait_until(lambda: "0/4 " in bed.dagmar("worker", "ls"), "the worker to return")


@pytest.mark.bed(coordinators=1, workers=0)
def test_a_worker_offers_no_more_memory_than_its_cgroup_has(bed):
    with Nomad(bed.directory("nomad")) as nomad:
        without_flag = {'"--resource", "memory=${var.memory_mb}MiB",': ""}
        run_workers(bed, nomad, without_flag, memory_mb=512)
        assert "/1.0 GB" in bed.dagmar("worker", "ls")


@pytest.mark.bed(coordinators=1, workers=0)
def test_the_coordinator_job_gets_an_endpoint_and_credentials(bed):
    environment = dict(bed.store_variables)
    secret = environment.pop("AWS_SECRET_ACCESS_KEY")
    port = free_port()

    with ExitStack() as cleanup:
        docker = Docker(bed.directory("docker"))
        docker.start()
        cleanup.callback(docker.stop)
        image = docker.import_coordinator(bed.program)
        nomad = cleanup.enter_context(Nomad(bed.directory("nomad"), docker))

        nomad.call("var", "put", "nomad/jobs/dagmar-coordinator", f"AWS_SECRET_ACCESS_KEY={secret}")
        nomad.run_job(
            "coordinator.nomad.hcl",
            {"7420": port},
            image=image,
            store=f"s3://{BUCKET}/nomad",
            environment=environment,
        )
        nomad.wait_until_healthy("dagmar-coordinator")
        assert secret not in nomad.call("job", "inspect", "dagmar-coordinator")

        inside = ["alloc", "exec", "-t=false", "-job", "dagmar-coordinator", "dagmar"]
        # The guide needs no address, because its coordinator has the default port.
        inside.append(f"--on=127.0.0.1:{port}")
        token = nomad.call(*inside, "token", "create", "worker", "--uses", "10", "--quiet")
        assert token.startswith("dagmar1.")
        invitation = nomad.call(*inside, "token", "create", "admin", "--name", "anna")
        assert "dagmar context add" in invitation

        access = [f"--on=127.0.0.1:{port}", f"--token-file={nomad.volume / 'token'}"]
        bed.dagmar("run", *access, cwd=bed.project({"steps": {"only": {"type": "stub"}}}))
        wait_until(
            lambda: any("nomad/history/" in key for key in bed.s3.objects()),
            "the run to be in the store",
        )
