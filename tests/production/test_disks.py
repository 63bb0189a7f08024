"""Output and artifacts stay off the small disks of the coordinators."""

import time

import pytest

from bed import KB, MB, content
from bed.cluster import COORDINATOR_DISK, Bed
from bed.load import CONTENT, CONTENT_FILES, Gate, MarkedRun
from bed.processes import wait_until
from bed.proxy import Fault
from bed.traffic import Request


def assert_cluster_is_healthy(bed: Bed) -> None:
    for coordinator in bed.coordinators:
        assert coordinator.is_running()
        assert coordinator.is_ready()
    MarkedRun(bed).submit().verify()


def bytes_read_by_coordinators(bed: Bed) -> int:
    """Counts what they have read from files, even if it was cached, and from the store."""
    from_files = sum(coordinator.io_counter("rchar") for coordinator in bed.coordinators)
    return from_files + bed.proxy.traffic.downloaded()


@pytest.mark.parametrize("kind", ["output", "artifact"])
def test_ten_times_the_disk(bed, load, scaled, report, kind):
    size = 25 * MB
    total = scaled(10 * COORDINATOR_DISK, at_least=300 * MB)

    MarkedRun(bed, items=total // size, **{kind: size}).submit().verify()

    report("MB on each disk", [coordinator.disk.used() // MB for coordinator in bed.coordinators])
    assert_cluster_is_healthy(bed)


@pytest.mark.parametrize("route", ["presigned", "streamed"])
def test_one_artifact_is_larger_than_the_disk(bed, load, route):
    def is_out_of_reach(request: Request) -> bool:
        return route == "streamed" and request.is_presigned()

    with bed.proxy.failing(Fault.RESET, when=is_out_of_reach):
        MarkedRun(bed, items=1, artifact=COORDINATOR_DISK + 20 * MB).submit().verify()

    assert_cluster_is_healthy(bed)


@pytest.mark.bed(coordinators=1, has_store=False)
@pytest.mark.parametrize("kind", ["output", "artifact"])
def test_the_raft_log_has_room_without_a_store(bed, report, kind):
    [coordinator] = bed.coordinators
    gate = Gate(bed)
    bystander = bed.submit(bed.project({"steps": {"wait": {"command": gate.command}}}))

    # This cannot fit, so the run may fail or wait. Workers get time to send what they can.
    flood = MarkedRun(bed, items=12, **{kind: 25 * MB}).submit()
    wait_until(lambda: coordinator.disk.used() > COORDINATOR_DISK / 3, "the disk to fill")
    time.sleep(20)
    report("MB on the disk", coordinator.disk.used() // MB)

    assert coordinator.is_running()
    bed.attempt("cancel", flood.id)
    gate.open()
    bed.wait(bystander)


def test_following_output_reads_it_about_once(bed, scaled, report):
    pieces = scaled(160, at_least=40)
    size = 200 * KB
    gate = Gate(bed)
    loop = f"for n in $(seq {pieces}); do {CONTENT} text $n {size}; sleep 0.1; done"
    project = bed.project(
        {"steps": {"talk": {"command": f"{loop}; {gate.command}"}}}, CONTENT_FILES
    )
    expected = bytearray()
    for piece in range(1, pieces + 1):
        expected += b"".join(content.random_text(str(piece), size))

    read_before = bytes_read_by_coordinators(bed)
    run_id = bed.submit(project)
    follower = bed.background("logs", "--follow", f"{run_id}/talk")
    # The step cannot end before the gate opens, so this output is live.
    follower.wait_until(lambda: follower.log.stat().st_size >= len(expected), "all output")
    ratio = (bytes_read_by_coordinators(bed) - read_before) / len(expected)
    gate.open()
    wait_until(lambda: not follower.is_running(), "`logs --follow` to end")

    report("bytes read for each byte shown", ratio)
    is_intact = follower.log.read_bytes() == expected
    assert is_intact
    assert ratio <= 5


def test_output_survives_its_workers_and_a_failover(bed):
    run = MarkedRun(bed, items=4, output=10 * MB).submit()
    run.ledger.wait_for(1)
    bed.crash_leader()
    run.verify()

    bed.replace_workers()
    bed.crash_leader()
    run.verify()
