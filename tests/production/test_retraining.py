"""Two teams follow the README of examples/retraining, while workers and the leader are killed.

They have the same names for pipelines, runs and aliases, but different data.
"""

import json
import shutil
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from bed.cluster import Bed
from bed.load import Gate, Ledger
from bed.processes import BASE_VARIABLES, Daemon, run, wait_until

REPOSITORY = Path(__file__).parents[2]
SCRIPTS = Path(__file__).with_name("retraining")
PATH = f"{Path(sys.executable).parent}:{BASE_VARIABLES['PATH']}"

DAYS = [f"2026-01-0{day}" for day in range(1, 6)]
BAD_DAY = "2026-01-02"
TRIALS = 6


class Probe:
    """A point in the example's code, at which steps are counted and wait for a gate."""

    def __init__(self, bed: Bed) -> None:
        self.ledger = Ledger(bed)
        self.gate = Gate(bed)
        self.command = f"{self.ledger.command('reached')}; {self.gate.command}"

    def count(self) -> int:
        return len(self.ledger.marks())


class Team:
    def __init__(self, bed: Bed, name: str, seed: int, probing_code: str) -> None:
        self.bed = bed
        self.name = name
        self.seed = seed
        self.project = bed.root / name
        self.variables = bed.admin_variables | {
            "DAGMAR_NAMESPACE": name,
            "PATH": f"{bed.program.parent}:{PATH}",
            "PYTHONPATH": str(REPOSITORY / "sdk/python/src"),
        }

        leftovers = shutil.ignore_patterns(".dagmar", "exports")
        shutil.copytree(REPOSITORY / "examples/retraining", self.project, ignore=leftovers)
        shutil.copy(SCRIPTS / "probes.py", self.project)
        with (self.project / "churn.py").open("a") as module:
            module.write(probing_code)

    def dagmar(self, *arguments: object) -> str:
        return run(self.bed.program, *arguments, variables=self.variables, cwd=self.project)

    def json(self, *arguments: object) -> Any:
        return json.loads(self.dagmar(*arguments, "-o", "json"))

    def python(self, *arguments: object) -> str:
        return run(sys.executable, "-B", *arguments, variables=self.variables, cwd=self.project)

    def export(self, *arguments: str) -> None:
        self.python("source.py", f"--seed={self.seed}", *arguments)

    def deploy(self) -> None:
        self.bed.dagmar("namespace", "create", self.name)
        self.export(*DAYS)
        self.export(BAD_DAY, "--faulty")
        self.dagmar("deploy", ".", "-p", f"exports={self.project / 'exports'}")

    def alias_status(self) -> str:
        (alias,) = self.json("catalog", "alias")
        return alias["status"]

    def invalidate(self) -> None:
        # The other team may have invalidated its run of the same name already.
        assert self.alias_status() == "ok"
        report = self.json("catalog", "invalidate", f"customers-{BAD_DAY}", "-m", "zeros")
        stale = sorted(entry["run_id"] for entry in report["stale_runs"])
        assert stale == ["outreach-2026-01-05", "train-2026-01-03", "train-2026-01-04"]
        assert self.alias_status() == "stale"

    def verified_results(self, last_candidate: int) -> str:
        results = self.python(SCRIPTS / "recorded.py")
        assert results == self.python(SCRIPTS / "plain.py", last_candidate)
        return results

    def repeated_builds(self) -> dict[str, int]:
        builds: Counter[str] = Counter()
        for entry in self.json("ls", "--all"):
            builds[f"{entry['pipeline']} {entry['partition']}"] += entry["generation"] + 1
        return {partition: count for partition, count in builds.items() if count > 1}


@contextmanager
def running(teams: list[Team], *arguments: str) -> Iterator[list[Daemon]]:
    """Runs a command for each team. It must outlast the faults in the block, and succeed."""
    commands = [team.bed.background(*arguments, f"--namespace={team.name}") for team in teams]
    yield commands

    wait_until(lambda: not any(map(Daemon.is_running, commands)), f"`{arguments[0]}` to end")
    for command in commands:
        assert command.process.returncode == 0, command.output()


def crash_workers_and_leader(bed: Bed) -> None:
    for worker in bed.workers:
        worker.destroy()
    bed.crash_leader()
    for worker in bed.workers:
        worker.start()


@pytest.mark.bed(worker_variables={"PATH": PATH}, worker_flags=["--lost-after=60s"])
def test_two_teams_get_the_results_of_a_plain_script(bed):
    trials = Ledger(bed)
    checks = Ledger(bed)
    fits = Probe(bed)
    streams = Probe(bed)
    probing_code = f"""
import probes
validate = probes.before(validate, {trials.command("trial")!r})
check = probes.before(check, {checks.command("check")!r})
fit = probes.before(fit, {fits.command!r})
batches = probes.after_two_items(batches, {streams.command!r})
"""
    teams = [Team(bed, name, seed, probing_code) for seed, name in enumerate(["north", "south"])]
    for team in teams:
        team.deploy()

    # Each team trains two models. All hosts of their searches, and then of their streams, crash.
    backfill = ["backfill", "customers", "--downstream", "--wait"]
    with running(teams, *backfill, "2026-01-01..2026-01-04") as (command, _):
        command.wait_until(lambda: fits.count() == 4, "each search to wait for its last call")
        streams.ledger.wait_for(4)
        crash_workers_and_leader(bed)
        command.wait_until(lambda: fits.count() == 8, "those calls to start again")
        fits.gate.open()

        command.wait_until(lambda: len(checks.marks()) == 8, "the first half of each stream")
        streams.ledger.wait_for(8)
        crash_workers_and_leader(bed)
        command.wait_until(lambda: streams.count() == 12, "the generators to start again")
        streams.gate.open()
    assert len(trials.marks()) == 4 * TRIALS

    # The next day, only daemons are killed, so the steps continue.
    for team in teams:
        team.python("promote.py", "2026-01-03", "2026-01-04")
    with running(teams, *backfill, "2026-01-05"):
        trials.wait_for(4 * TRIALS + 1)
        for worker in bed.workers:
            worker.kill()
            worker.start()
    before = [team.verified_results(last_candidate=4) for team in teams]

    # During the repair, a worker is lost for good.
    for team in teams:
        team.invalidate()
        team.export(BAD_DAY)
    bed.crash_leader()
    earlier_trials = len(trials.marks())
    with running(teams, "retry", f"customers-{BAD_DAY}", "--downstream"):
        trials.wait_for(earlier_trials + TRIALS)
        bed.workers.pop().destroy()
        bed.crash_leader()
        bed.add_worker()

    for team in teams:
        assert team.alias_status() == "stale"
        team.python("promote.py", "2026-01-03", "2026-01-05")
    with running(teams, "backfill", "--stale", "--wait"):
        bed.crash_leader()
    after = [team.verified_results(last_candidate=5) for team in teams]

    assert len({*before, *after}) == 4, "the results must tell teams and repairs apart"
    for team in teams:
        assert team.alias_status() == "ok"
        assert team.repeated_builds() == {
            "customers 2026-01-02": 2,
            "train 2026-01-03": 2,
            "train 2026-01-04": 2,
            "outreach 2026-01-05": 2,
        }
