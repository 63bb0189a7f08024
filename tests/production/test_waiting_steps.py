"""Steps that need their inputs, or a cache lookup, in the middle of an outage of the store."""

import http.client
import time
from contextlib import closing

import pytest

from bed.cluster import Bed
from bed.load import Ledger, map_pipeline
from bed.processes import wait_until
from bed.proxy import Fault

FUNCTIONS = """
import os

def make():
    return os.urandom(500_000)

def measure(data):
    assert len(data) == 500_000
"""


def log_length(bed: Bed) -> int:
    leader = bed.leader()
    token = (leader.data / "token").read_text().strip()
    with closing(http.client.HTTPConnection(leader.address)) as connection:
        connection.request("GET", "/metrics", headers={"Authorization": f"Bearer {token}"})
        metrics = connection.getresponse().read().decode()
    _, _, rest = metrics.partition("\ndagmar_raft_applied_index ")
    return int(rest.split()[0])


@pytest.mark.bed(workers=0)
def test_queued_steps_wait_quietly(bed, scaled, report):
    count = scaled(1000, at_least=100)
    seconds = scaled(120, at_least=45)
    ledger = Ledger(bed)
    step = {"command": ledger.command("$item"), "idempotent": False}
    bed.dagmar("namespace", "create", "other")
    run_id = bed.submit(bed.project(map_pipeline(count, {"mark": step}), {"code.txt": "code"}))

    with bed.proxy.failing(Fault.EXPIRED):
        bed.add_worker("--mix-namespaces")
        before = log_length(bed)
        time.sleep(seconds)
        rate = (log_length(bed) - before) / seconds
        reasons = bed.dagmar("why", run_id)

    bed.wait(run_id)
    ledger.verify(str(item) for item in range(count))
    report("log entries per second of the outage", rate)
    assert rate < 2 * bed.options.worker_cpus
    # The worker serves two namespaces, so only an admin of the cluster sees this.
    assert "could not fetch the files of a step" in reasons


@pytest.mark.bed(workers=1)
def test_an_outage_is_not_a_cache_miss(bed):
    steps = {
        "first": {"command": "true"},
        "ask": {"type": "approval", "needs": ["first"]},
        "fit": {"needs": ["ask"], "command": "seq 9 > out", "cache": True},
    }
    project = bed.project({"steps": steps})

    def submit() -> str:
        run_id = bed.submit(project)
        wait_until(lambda: "dagmar approve" in bed.dagmar("why", run_id), "the approval")
        return run_id

    first = submit()
    bed.dagmar("approve", first)
    bed.wait(first)
    bed.crash_leader()

    second = submit()
    with bed.proxy.failing(Fault.SLOW_DOWN):
        bed.dagmar("approve", second)
        wait_until(lambda: "could not fetch" in bed.dagmar("why", second), "the step to wait")
    bed.wait(second)
    assert "hit" in bed.dagmar("why", f"{second}/fit", "--cache")


@pytest.mark.bed(workers=1)
def test_the_wait_for_arguments_does_not_use_up_a_timeout(bed):
    python = {"command_type": "python"}
    on_reader = {"requires": {"role": "reader"}}
    steps = {
        "make": {
            **python,
            "command": "steps.make",
            "returns": [{"name": "data", "kind": "object"}],
        },
        # This step brings the project to the second worker.
        "warm": {**on_reader, "needs": ["make"], "command": "true"},
        "ask": {"type": "approval", "needs": ["warm"]},
        "use": {
            **python,
            **on_reader,
            "needs": ["ask"],
            "command": "steps.measure",
            "timeout": "30s",
        },
    }
    run_id = bed.submit(bed.project({"steps": steps}, {"steps.py": FUNCTIONS}))
    wait_until(lambda: bed.json("ls")[0]["counts"]["succeeded"], "the object to be stored")
    bed.add_worker("--label=role=reader")
    wait_until(lambda: "dagmar approve" in bed.dagmar("why", run_id), "the approval")

    with bed.proxy.failing(Fault.EXPIRED):
        bed.dagmar("approve", run_id)
        time.sleep(60)
    bed.wait(run_id)
