"""One cluster writes to a store, and a restore neither loses nor repeats what the store knows."""

import subprocess
from typing import Any

import pytest

from bed import MB
from bed.cluster import Bed, Coordinator
from bed.load import Gate, Ledger, MarkedRun
from bed.processes import attempt, free_port, wait_until
from bed.proxy import Fault
from bed.s3 import BUCKET
from bed.traffic import Request

INBOX = f"s3://{BUCKET}/inbox/"


def restore(bed: Bed, host: Coordinator, *arguments: object) -> subprocess.CompletedProcess[str]:
    command = [bed.program, "coordinator", "restore", f"--data={host.data}", *arguments]
    return attempt(*command, variables=bed.store_variables)


def take_over(bed: Bed, host: Coordinator, source: object) -> None:
    result = restore(bed, host, source, "--take-over")
    assert result.returncode == 0, result.stderr


def restore_cluster(bed: Bed, source: object) -> None:
    """Destroys all coordinators, and follows the runbook to get them back."""
    bed.lose_coordinators()
    take_over(bed, bed.coordinators[0], source)
    bed.start_coordinators()


def spare_host(bed: Bed) -> Coordinator:
    return bed.new_coordinator(f"127.0.0.1:{free_port()}", members=[])


def deploy(bed: Bed, name: str, ledger: Ledger, mark: str, **keys: Any) -> None:
    """Deploys a step that must not be repeated, and that needs a file of its project."""
    pipeline = {"steps": {"pay": {"command": ". ./pay.sh", "idempotent": False}}, **keys}
    project = bed.project(pipeline, {"pay.sh": ledger.command(mark)})
    bed.dagmar("deploy", f"--name={name}", cwd=project)


def wait_for_writes(bed: Bed, area: str) -> None:
    """Makes changes until the store has everything so far in `area`, such as `backups`."""
    project = bed.project({"steps": {"nothing": {"command": "true"}}})

    def is_wanted(request: Request) -> bool:
        return request.operation == "PUT" and request.area == area

    # The first write may have been prepared before this call.
    for _ in range(2):
        with bed.proxy.recording() as traffic:
            bed.run(project)
            writes = wait_until(lambda: traffic.where(is_wanted), f"a write to {area}")
        wait_until(writes.has_ended, "the answer of the store")


def test_a_drill_leaves_production_alone(bed, load):
    wait_for_writes(bed, "backups")
    host = spare_host(bed)

    refusal = restore(bed, host, bed.store_url)
    assert refusal.returncode != 0
    assert "--take-over" in refusal.stderr

    check = restore(bed, host, bed.store_url, "--check")
    assert check.returncode == 0, check.stderr
    MarkedRun(bed).submit().verify()


def test_a_check_writes_nothing_and_names_what_is_missing(bed):
    gate = Gate(bed)
    steps = {
        "write": {
            "command": f"head -c {12 * MB} /dev/urandom > data",
            "catalog": {"put": ["data"]},
        },
        "hold": {"needs": ["write"], "command": gate.command},
    }
    bed.submit(bed.project({"steps": steps}))
    wait_until(lambda: bed.json("ls")[0]["counts"]["succeeded"], "the artifact to be stored")
    wait_for_writes(bed, "backups")
    bed.lose_coordinators()
    host = bed.coordinators[0]
    objects = bed.s3.objects()

    with bed.proxy.recording() as traffic:
        complete = restore(bed, host, bed.store_url, "--check")
        bed.s3.s5cmd("rm", max(objects, key=objects.get))
        incomplete = restore(bed, host, bed.store_url, "--check")

    assert complete.returncode == 0, complete.stderr
    assert incomplete.returncode != 0
    assert "missing" in incomplete.stdout + incomplete.stderr
    assert not traffic.where(Request.is_write)


@pytest.mark.parametrize("command", ["restore", "recover"])
def test_a_takeover_stops_the_old_cluster(bed, command):
    finished = MarkedRun(bed).submit()
    finished.wait()
    wait_for_writes(bed, "backups")

    if command == "restore":
        successor = spare_host(bed)
        take_over(bed, successor, bed.store_url)
    else:
        # The other two still have a majority, as if the operator had wrongly given them up.
        successor = bed.coordinators[0]
        successor.kill()
        bed.dagmar("coordinator", "recover", "--force", "--take-over", f"--data={successor.data}")
    successor.start()

    old = [coordinator for coordinator in bed.coordinators if coordinator is not successor]
    wait_until(lambda: not any(host.is_running() for host in old), "the old cluster to stop")
    for coordinator in old:
        assert "taken over" in coordinator.output()

    successor.wait_until_ready()
    successor.stop()
    restore_cluster(bed, bed.store_url)
    wait_until(lambda: finished.id in bed.states(), "the index of the history")
    finished.verify()
    MarkedRun(bed).submit().verify()


def test_late_writes_of_the_old_cluster_are_ignored(bed):
    gate = Gate(bed)
    run_id = bed.submit(bed.project({"steps": {"hold": {"command": gate.command}}}))
    wait_for_writes(bed, "backups")
    is_old_cluster = True

    def is_late(request: Request) -> bool:
        return (
            is_old_cluster and request.operation == "PUT" and request.area in {"backups", "history"}
        )

    # The store learns of this cancellation only after the new cluster has finished the run.
    with bed.proxy.failing(Fault.DELAY, when=is_late) as late:
        bed.dagmar("cancel", run_id)
        wait_until(lambda: late.where(lambda request: request.area == "history"), "the archive")
        bed.lose_coordinators()
        is_old_cluster = False
        restore_cluster(bed, bed.store_url)
        gate.open()
        bed.wait(run_id)
        wait_for_writes(bed, "history")
    wait_until(late.has_ended, "the late writes to reach the store")

    restore_cluster(bed, bed.store_url)
    assert wait_until(lambda: bed.states().get(run_id), "the index of the history") == "succeeded"


def test_a_collection_keeps_what_a_backup_needs(bed):
    ledger = Ledger(bed)
    deploy(bed, "billing", ledger, "paid")
    backup = bed.root / "cluster.backup"
    bed.dagmar("cluster", "backup", backup)

    bed.dagmar("pipeline", "rm", "billing")
    bed.dagmar("catalog", "gc", "--older-than=0s")
    restore_cluster(bed, backup)

    bed.dagmar("run", "billing")
    ledger.verify(["paid"])


@pytest.mark.bed(coordinators=1, has_store=False)
def test_a_restore_without_a_store_has_the_code_or_says_so(bed):
    ledger = Ledger(bed)
    deploy(bed, "billing", ledger, "paid")
    backup = bed.root / "cluster.backup"
    bed.dagmar("cluster", "backup", backup)

    bed.lose_coordinators()
    restored = restore(bed, bed.coordinators[0], backup)
    assert restored.returncode == 0, restored.stderr
    bed.start_coordinators()

    if bed.attempt("run", "billing").returncode == 0:
        ledger.verify(["paid"])
    else:
        assert "billing" in restored.stdout + restored.stderr
        wait_until(lambda: "billing" in bed.attempt("doctor").stdout, "`doctor` to name it")


def test_a_removed_run_is_not_revived(bed):
    gate = Gate(bed)
    run = MarkedRun(bed, items=1, gate=gate).submit()
    backup = bed.root / "cluster.backup"
    bed.dagmar("cluster", "backup", backup)
    gate.open()
    run.verify()
    marks = run.ledger.marks()
    bed.dagmar("rm", run.id)

    restore_cluster(bed, backup)

    MarkedRun(bed).submit().verify()
    assert run.id not in bed.states()
    run.ledger.verify(marks)


def test_a_clean_stop_writes_a_last_backup(bed):
    wait_for_writes(bed, "backups")
    ledger = Ledger(bed)
    deploy(bed, "billing", ledger, "paid")
    for coordinator in bed.coordinators:
        coordinator.stop()

    restore_cluster(bed, bed.store_url)

    bed.dagmar("run", "billing")
    ledger.verify(["paid"])


@pytest.mark.bed(coordinator_flags=[f"--allow-input={INBOX}"])
def test_a_restore_repeats_no_event(bed):
    ledger = Ledger(bed)
    deploy(bed, "webhook", ledger, "order")
    deploy(bed, "import", ledger, "$object", on={"objects": {"prefix": INBOX, "every": "1s"}})
    wait_for_writes(bed, "backups")
    backup = bed.root / "cluster.backup"
    bed.dagmar("cluster", "backup", backup)

    def send_events(name: str) -> None:
        bed.dagmar("run", "webhook", "--idempotency-key=order-17")
        bed.s3.s5cmd("cp", __file__, INBOX + name)
        wait_until(lambda: INBOX + name in ledger.marks(), f"the import of {name}")
        wait_until(lambda: set(bed.states().values()) == {"succeeded"}, "all runs to succeed")

    send_events("first")
    wait_for_writes(bed, "history")
    restore_cluster(bed, backup)
    # The listing that finds the second object also finds the first one again.
    send_events("second")

    ledger.verify(["order", f"{INBOX}first", f"{INBOX}second"])


def test_a_revoked_token_stays_revoked(bed):
    token = bed.root / "robot.token"
    token.touch(mode=0o600)
    token.write_text(bed.dagmar("token", "create", "viewer", "--for=robot", "--quiet"))
    as_robot = ["ls", f"--on={bed.addresses()}", f"--token-file={token}"]
    bed.dagmar(*as_robot)
    backup = bed.root / "cluster.backup"
    bed.dagmar("cluster", "backup", backup)
    bed.dagmar("token", "revoke", "robot")
    wait_for_writes(bed, "backups")

    restore_cluster(bed, backup)

    bed.dagmar("ls")
    assert bed.attempt(*as_robot).returncode != 0
