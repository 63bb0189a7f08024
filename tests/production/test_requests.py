"""Each request to the store costs time and money, so these scenarios count them."""

import time

import pytest

from bed import KB
from bed.load import Ledger, map_pipeline
from bed.processes import wait_until
from bed.traffic import Request

SECONDS_PER_MONTH = 730 * 3600


@pytest.mark.bed(workers=1, worker_cpus=32)
def test_small_results_take_one_request_each(bed, scaled, report):
    count = scaled(500, at_least=200)
    ledger = Ledger(bed)
    # A marked run starts Python, which would make the steps slower than the store.
    write = f"yes $item | head -c {100 * KB} > $item.bin"
    step = {"command": f"{ledger.command('$item')}; {write}", "catalog": {"put": ["*.bin"]}}
    project = bed.project(map_pipeline(count, {"write": step}))

    with bed.proxy.recording() as everything:
        started = time.monotonic()
        run_id = bed.run(project)
        report("results per second", count / (time.monotonic() - started))

    # The number of the other requests depends on the speed of the machine.
    traffic = everything.where(Request.is_for_steps)
    report(f"for {count} results", everything)
    report("requests at once", traffic.most_at_once())
    assert len(traffic) <= 1.1 * count
    assert traffic.most_at_once() >= 8

    ledger.verify(str(item) for item in range(count))
    downloads = bed.directory("downloads")
    bed.dagmar("catalog", "get", run_id, "--to", downloads)
    for item in range(count):
        expected = (f"{item}\n" * 100 * KB)[: 100 * KB]
        is_intact = (downloads / f"{item}.bin").read_text() == expected
        assert is_intact, f"{item}.bin has the wrong content"


@pytest.mark.bed(workers=1)
def test_a_list_of_files_is_fetched_side_by_side(bed, report):
    count = 64
    ledger = Ledger(bed)
    write = {
        "command": "part=part.txt; yes $item | head -n 50000 > $part",
        "returns": [{"name": "part", "type": "file"}],
    }
    pipeline = map_pipeline(count, {"write": write})
    pipeline["steps"]["read"] = {
        "needs": ["each"],
        "requires": {"role": "reader"},
        # After the map, `$part` is a JSON list of paths.
        "command": f"""cat $(echo "$part" | tr '[],"' ' ') | uniq >> {ledger.path}""",
    }
    run_id = bed.submit(bed.project(pipeline))
    wait_until(lambda: bed.json("ls")[0]["counts"]["succeeded"] >= count, "the files to be stored")
    # Neither the new leader nor the new worker has seen the files.
    bed.crash_leader()

    with bed.proxy.recording() as traffic:
        bed.add_worker("--label=role=reader")
        bed.wait(run_id)

    downloads = traffic.where(lambda request: request.is_blob("GET"))
    report("downloads at once", downloads.most_at_once())
    ledger.verify(str(item) for item in range(count))
    assert downloads.most_at_once() >= 8


def test_short_output_takes_no_request_of_its_own(bed, report):
    count = 200
    project = bed.project(map_pipeline(count, {"greet": {"command": "echo hello $item"}}))

    with bed.proxy.recording() as traffic:
        run_id = bed.run(project)
        lines = bed.dagmar("logs", run_id).splitlines()

    report(f"for {count} steps", traffic)
    assert sorted(int(line.split()[-1]) for line in lines) == list(range(count))
    assert len(traffic.where(Request.is_write)) <= count / 10


@pytest.mark.bed(workers=1)
def test_serial_requests_of_the_cache(bed, report, monkeypatch):
    # On a busy host, requests that are sent together would not overlap within the usual latency.
    monkeypatch.setattr("bed.proxy.LATENCY", 0.5)
    count = 30
    steps = {}
    for number in range(count):
        steps[f"step{number}"] = {
            "needs": list(steps)[-1:],
            # The time gives each step a log of its own.
            "command": f"date +%s%N; seq {number} 20000 > {number}.txt",
            "catalog": {"put": [f"{number}.txt"]},
        }
    project = bed.project({"cache": True, "steps": steps})

    with bed.proxy.recording() as misses:
        bed.run(project)
    bed.replace_workers()
    with bed.proxy.recording() as hits:
        second = bed.run(project)

    per_miss = misses.where(Request.is_for_steps).most_in_series() / count
    per_hit = hits.where(Request.is_for_steps).most_in_series() / count
    report("in series for a miss", f"{per_miss:.2f}, of {misses}")
    report("in series for a hit", f"{per_hit:.2f}, of {hits}")
    is_hit = bed.dagmar("logs", second).count("cached output of") == count
    assert is_hit, bed.dagmar("why", "--cache", f"{second}/step0")
    # Rounding removes the few requests that a run makes once, such as those for its code.
    assert round(per_miss) <= 3
    assert round(per_hit) <= 2


def test_a_cold_collection_works_side_by_side(bed, report):
    command = "mkdir tree; for n in $(seq 300); do echo $item $n > tree/$n; done"
    step = {"command": command, "catalog": {"put": ["tree"]}}
    bed.run(bed.project(map_pipeline(64, {"write": step})))
    # A follower has not seen the files that the leader has passed on to the store.
    bed.crash_leader()

    with bed.proxy.recording() as everything:
        bed.dagmar("catalog", "gc", "--older-than=0s")

    traffic = everything.where(Request.is_for_steps)
    report("in series", f"{traffic.most_in_series()} of {traffic}")
    assert traffic.most_in_series() < 48


def test_an_idle_cluster_is_cheap(bed, scaled, report):
    namespaces = ["default"]
    for number in range(1, 10):
        namespaces.append(f"team-{number}")
        bed.dagmar("namespace", "create", namespaces[-1])
    project = bed.project({"steps": {"greet": {"command": "echo hello"}}})
    for namespace in namespaces:
        bed.dagmar("run", "--namespace", namespace, cwd=project)
    # The archives, output and backups of these runs are not part of the idle cost.
    time.sleep(45)

    seconds = scaled(600, at_least=60)
    with bed.proxy.recording() as traffic:
        time.sleep(seconds)

    dollars = traffic.dollars() * SECONDS_PER_MONTH / seconds
    report(f"in {seconds} s", traffic)
    report("dollars a month", dollars)
    assert dollars <= 5
