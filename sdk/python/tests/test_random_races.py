"""Random pipelines whose steps share files either equal a serial run in every order that the graph
allows, or are told about the race.

DAGMAR_RACE_SEEDS is the number of seeds, starting at DAGMAR_FIRST_SEED.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import sqlite3
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import pytest

from harness import Project
from random_races import DATABASE, FILES, LOG, Files, Outcome, Pipeline, Values, serial_runs

FIRST_SEED = int(os.environ.get("DAGMAR_FIRST_SEED", "0"))
SEEDS = range(FIRST_SEED, FIRST_SEED + int(os.environ.get("DAGMAR_RACE_SEEDS", "6")))


@dataclass
class Report:
    """What a run log says."""

    values: Values = field(default_factory=dict)
    up_to_date: Values = field(default_factory=dict)
    races: list[dict[str, Any]] = field(default_factory=list)

    @property
    def has_error(self) -> bool:
        return any(race["is_error"] for race in self.races)


def steps_of(log: Any) -> Iterator[Any]:
    for step in log["steps"].values():
        yield step
        for branch in step["branches"].values():
            yield from steps_of(branch)


class History:
    """The runs of one pipeline in one directory, with edits and failures between them."""

    def __init__(self, seed: int, project: Project) -> None:
        self.rng = random.Random(seed)
        self.pipeline = Pipeline.generate(self.rng)
        self.project = project
        self.data = {name: str(self.rng.randrange(100_000, 1_000_000)) for name in FILES}
        project.write(LOG)
        self.query("create table rows (name)")

    def play(self) -> None:
        original = self.pipeline
        self.restore(self.data)
        self.round()
        for event in self.rng.choices(["again", "data", "step", "undo", "failure"], k=3):
            print(f"\n--- {event}")
            if event == "data":
                self.restore({self.rng.choice(FILES): str(self.rng.randrange(100_000, 1_000_000))})
            elif event == "step":
                self.pipeline = self.pipeline.edited(self.rng)
            elif event == "undo":
                self.pipeline = original
                self.restore(self.data)
            self.round(has_fault=event == "failure")

    def round(self, has_fault: bool = False) -> None:
        self.restore(self.data | self.files())
        before = self.files()
        fault = self.project.root.parent / f"fail-{self.rng.choice(self.pipeline.steps()).name}"
        if has_fault:
            fault.touch()
        report = self.run(self.pipeline)
        fault.unlink(missing_ok=True)

        if report.has_error and self.rng.random() < 0.5:
            self.run_each_step_alone(before)
        elif report.has_error or has_fault:
            self.retry(before, report)
        else:
            self.check(self.pipeline, before, report)

    def check(self, pipeline: Pipeline, before: Files, report: Report) -> None:
        if len(report.values) < len(pipeline.steps()):
            assert pipeline.deletes(), "a step has no reason to fail"
            return
        actual = Outcome(report.values, self.files())
        serial = list(serial_runs(pipeline.steps(), before, report.up_to_date))
        if report.races and pipeline.may_interleave():
            return
        assert actual in serial, "no serial order gives this result"
        if not report.races:
            assert all(outcome == actual for outcome in serial), "a race was not reported"

    def run_each_step_alone(self, before: Files) -> None:
        """A race must not leave a result in the cache that differs from a fresh run."""
        files = self.rng.choice([before, self.data | self.files()])
        for pipeline in self.pipeline.single_steps():
            self.restore(files)
            start = self.files()
            self.check(pipeline, start, self.run(pipeline))

    def retry(self, before: Files, first: Report) -> None:
        steps = self.pipeline.steps()
        left = self.files()
        report = self.execute(self.pipeline, "retry", "@latest", "--all-failed")
        if report.has_error or len(report.values) < len(steps):
            return
        if (first.races or report.races) and self.pipeline.may_interleave():
            return
        serial = [outcome.values for outcome in serial_runs(steps, before, report.up_to_date)]
        repeated = [outcome.values for outcome in serial_runs(steps, left, report.up_to_date)]
        # A retry cannot undo the first try, so the files that it left must make no difference.
        if all(values in serial for values in repeated):
            assert report.values in serial, "no serial order gives the values of the retry"
            if not first.races and not report.races:
                assert all(values == report.values for values in serial), "a race was not reported"

    def run(self, pipeline: Pipeline) -> Report:
        name, text = pipeline.source()
        if text != self.project.read(name):
            print(text)
            self.project.write(name, text)
        return self.execute(pipeline, "run", name, "--jobs", self.rng.choice(["1", "2", "4"]))

    def execute(self, pipeline: Pipeline, *command: str) -> Report:
        print(f"{self.files()}\n$ dagmar {' '.join(command)}")
        result = self.project.dagmar(*command, "-o", "json", expect=None)
        print(result.stderr)
        output = json.loads(result.stdout)
        report = Report()
        if command[0] == "retry" and output.get("reason") == "FILES_MISSING":
            # It refuses to restore a file that another step has changed.
            return report

        for step in steps_of(output):
            report.races += step.get("races", [])
            if step["step_type"] == "task" and step["status"] == "SUCCESS":
                for value in filter(None, step.get("outputs", {}).values()):
                    name, *seen = value.split(":")
                    report.values[name] = seen
                    if step.get("cache", {}).get("up_to_date"):
                        report.up_to_date[name] = seen

        shared = {path for _, _, path in pipeline.conflicts()}
        for race in report.races:
            assert race["path"] in shared, "a false alarm"
            assert race["path"] != DATABASE or not race["is_error"], "a false error"
            assert all(race[key] in race["message"] for key in ("path", "step", "other"))
        if report.races:
            assert any(race["path"] in result.stderr for race in report.races), "nobody is told"
        if report.has_error:
            assert result.returncode == 1, "a race did not fail the run"
        elif len(report.values) == len(pipeline.steps()):
            assert result.returncode == 0, "the run has no reason to fail"
        return report

    def files(self) -> Files:
        files = {name: self.project.read(name).strip() for name in FILES}
        files = {name: content for name, content in files.items() if (self.project / name).exists()}
        files[LOG] = " ".join(sorted(self.project.read(LOG).split()))
        files[DATABASE] = " ".join(self.query("select name from rows order by name"))
        return files

    def restore(self, files: Files) -> None:
        for name in FILES:
            if name in files:
                self.project.write(name, files[name] + "\n")

    def query(self, statement: str) -> list[str]:
        with contextlib.closing(sqlite3.connect(self.project / DATABASE)) as connection:
            return [name for (name,) in connection.execute(statement)]


@pytest.mark.parametrize("seed", SEEDS)
def test_a_run_equals_every_serial_order_or_reports_a_race(seed: int, project: Project) -> None:
    History(seed, project).play()
