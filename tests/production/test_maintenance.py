"""An operator takes the cluster or a worker out of service, while something else fails."""

import signal

import pytest

from bed.load import Gate, Ledger, MarkedRun, checkpointing_step
from bed.processes import wait_until
from bed.proxy import Fault

STILL_RUNNING = 6


def test_maintenance_outlasts_the_leader(bed):
    gate = Gate(bed)
    ledger = Ledger(bed)

    def deploy(name: str, **keys: object) -> None:
        pipeline = {"name": name, "steps": {"mark": {"command": ledger.command(name)}}} | keys
        bed.dagmar("deploy", "pipeline.yaml", cwd=bed.project(pipeline))

    deploy("child")
    deploy("downstream", on={"success": ["child"]})
    steps = {
        "hold": {"command": gate.command},
        "call": {"needs": ["hold"], "type": "run", "pipeline": "child"},
    }
    project = bed.project({"steps": steps})
    parent = bed.submit(project)
    marked = MarkedRun(bed, gate=gate).submit()

    listed = bed.attempt("cluster", "maintenance", "on", "--wait", "--timeout=1s")
    assert listed.returncode == STILL_RUNNING
    assert parent in listed.stdout

    waiting = bed.background("cluster", "maintenance", "--wait")
    waiting.wait_until(waiting.output, "the command to connect")
    bed.crash_leader()
    assert "maintenance mode" in bed.attempt("run", "--detach", cwd=project).stderr

    gate.open()
    wait_until(lambda: not waiting.is_running(), "the open runs to end")
    assert waiting.process.returncode == 0, waiting.output()
    marked.verify()
    assert ledger.marks() == ["child"]

    bed.dagmar("cluster", "maintenance", "off")
    ledger.wait_for(2)
    assert ledger.marks() == ["child", "downstream"]


@pytest.mark.bed(coordinators=1, workers=1, worker_flags=["--lost-after=1d", "--stop-timeout=6s"])
def test_a_stopped_step_is_reported_although_the_store_hangs(bed):
    ledger = Ledger(bed)
    bed.submit(bed.project({"steps": {"train": checkpointing_step(ledger)}}))
    ledger.wait_for(1)

    with bed.proxy.failing(Fault.HANG):
        bed.workers[0].stop(signal.SIGINT)

    bed.add_worker()
    ledger.wait_for(3)


@pytest.mark.bed(coordinators=1, workers=1, worker_flags=["--lost-after=1d"])
def test_a_step_that_is_stopped_without_a_coordinator_runs_again(bed):
    gate = Gate(bed)
    ledger = Ledger(bed)
    command = f"trap 'exit 0' TERM; {ledger.command('began')}; {gate.command}"
    run = bed.submit(bed.project({"steps": {"train": {"command": command}}}))
    ledger.wait_for(1)

    bed.coordinators[0].kill()
    bed.workers[0].stop(signal.SIGINT)
    gate.open()
    bed.start_coordinators()
    bed.workers[0].start()

    bed.wait(run)
    assert ledger.marks() == ["began", "began"]
