"""While the store is unavailable, steps wait and the API answers."""

import time

import pytest

from bed import KB, MB
from bed.cluster import Bed
from bed.load import CONTENT, CONTENT_FILES, Gate, Ledger, MarkedRun
from bed.processes import wait_until
from bed.proxy import Fault
from bed.traffic import Request


def start_held_run(bed: Bed, gate: Gate, **sizes: int) -> MarkedRun:
    """Returns a run with steps that wait at `gate`, before they produce anything."""
    run = MarkedRun(bed, gate=gate, **sizes).submit()
    run.ledger.wait_for(1)
    return run


def test_ten_minutes_without_the_store(bed, scaled, report):
    seconds = scaled(600, at_least=90)
    gate = Gate(bed)
    large = start_held_run(bed, gate, items=2, artifact=12 * MB, output=10 * MB)
    # These are more steps than the workers can run, so some have to start during the outage.
    small = start_held_run(bed, gate, items=24)

    with bed.proxy.failing(Fault.RESET) as refused:
        gate.open()
        time.sleep(seconds / 2)
        bed.crash_leader()
        time.sleep(seconds / 2)
        assert bed.states() == {large.id: "running", small.id: "running"}
        assert all(coordinator.is_running() for coordinator in bed.coordinators)

    report("requests per second of the outage", len(refused) / seconds)
    started = time.monotonic()
    small.wait()
    report("seconds to finish afterwards", time.monotonic() - started)
    small.verify()
    large.verify()


@pytest.mark.parametrize("fault", [Fault.EXPIRED, Fault.SLOW_DOWN, Fault.BUCKET_FULL, Fault.HANG])
def test_no_step_fails_in_an_outage(bed, scaled, fault):
    gate = Gate(bed)
    large = start_held_run(bed, gate, items=1, artifact=12 * MB)
    small = start_held_run(bed, gate, items=4)

    def is_affected(request: Request) -> bool:
        return fault is not Fault.BUCKET_FULL or request.operation == "PUT"

    with bed.proxy.failing(fault, when=is_affected):
        gate.open()
        time.sleep(scaled(120, at_least=30))
        # Otherwise a load balancer would cut off the admin who wants to see what is wrong.
        assert all(coordinator.is_ready() for coordinator in bed.coordinators)

    small.verify()
    large.verify()


def test_a_waiting_run_is_explained_and_can_be_cancelled(bed):
    gate = Gate(bed)
    run = start_held_run(bed, gate, items=1)

    def names_the_cause() -> bool:
        assert bed.states()[run.id] == "running"
        return "expired" in bed.dagmar("why", run.id).lower()

    with bed.proxy.failing(Fault.EXPIRED):
        gate.open()
        wait_until(names_the_cause, "`why` to name the expired credentials")
        bed.dagmar("cancel", run.id)
        wait_until(lambda: bed.states()[run.id] == "cancelled", "the run to be cancelled")


def test_the_deadline_of_a_run_applies_in_an_outage(bed):
    step = {"command": "seq 100000 > result.txt", "catalog": {"put": ["result.txt"]}}
    project = bed.project({"time_limit": "10s", "steps": {"write": step}})

    # The submission gets through, because only the result is this large.
    with bed.proxy.failing(Fault.SLOW_DOWN, when=lambda request: request.length > 500 * KB):
        run_id = bed.submit(project)
        wait_until(lambda: bed.states()[run_id] == "failed", "the run to time out")


@pytest.mark.bed(workers=1)
@pytest.mark.parametrize("damage", ["missing", "corrupt"])
def test_a_damaged_blob_fails_its_step(bed, damage):
    ledger = Ledger(bed)
    write = {"command": f"{CONTENT} bytes data {12 * MB} > data", "catalog": {"put": ["data"]}}
    read = {
        "needs": ["write"],
        "requires": {"role": "reader"},
        "command": ledger.command("read"),
        "catalog": {"get": ["data"]},
    }
    run_id = bed.submit(bed.project({"steps": {"write": write, "read": read}}, CONTENT_FILES))
    wait_until(lambda: bed.json("ls")[0]["counts"]["succeeded"], "the artifact to be stored")

    objects = bed.s3.objects()
    largest = max(objects, key=objects.get)
    if damage == "missing":
        bed.s3.s5cmd("rm", largest)
    else:
        zeros = bed.root / "zeros"
        zeros.write_bytes(bytes(objects[largest]))
        bed.s3.s5cmd("cp", zeros, largest)
    # The leader may have kept a copy of the file.
    bed.crash_leader()
    bed.add_worker("--label=role=reader")

    bed.attempt("wait", run_id)
    assert bed.states()[run_id] == "failed"
    ledger.verify([])


@pytest.mark.bed(
    workers=1, worker_cpus=2, worker_disk=300 * MB, worker_flags=["--min-free-space=100MB"]
)
def test_a_full_worker_takes_no_new_steps(bed, scaled, report):
    gate = Gate(bed)
    run = start_held_run(bed, gate, items=40, artifact=10 * MB)

    with bed.proxy.failing(Fault.SLOW_DOWN):
        gate.open()
        time.sleep(scaled(120, at_least=30))
        report("steps started", len(run.ledger.marks()))

    run.verify()
