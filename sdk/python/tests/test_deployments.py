"""Logical time, waits, and deployed pipelines."""

from __future__ import annotations

import enum
import importlib
import sys
from collections.abc import Iterator
from datetime import date, datetime, timedelta, timezone
from typing import Any, Literal

import pytest

import dagmar as dg
from dagmar.runtime import values
from harness import Project

DAILY: Any = {"day": {"every": "day", "from": "2026-01-01"}}


class Target(enum.Enum):
    DEV = "dev"
    PROD = "prod"


class Level(enum.IntEnum):
    LOW = 1
    HIGH = 2


@pytest.fixture
def daily(project: Project, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    project.copy_fixture("daily.py")
    monkeypatch.syspath_prepend(project.root)
    yield importlib.import_module("daily")
    del sys.modules["daily"]


def test_dates_and_choices_are_text_in_the_engine() -> None:
    @dg.pipeline
    def flow(
        since: date,
        at: datetime,
        local: datetime,
        *,
        target: Target = Target.DEV,
        level: Level = Level.LOW,
        mode: Literal["full", "quick"] = "quick",
        until: date | None = None,
    ) -> None:
        dg.shell("true", since=since)

    day, noon = date(2026, 1, 2), datetime(2026, 1, 2, 12, tzinfo=timezone.utc)
    arguments = {"since": day, "at": noon, "local": noon.replace(tzinfo=None), "until": day}
    definition = flow.define({**arguments, "level": Level.HIGH})
    assert definition.document["parameters"] == {
        "since": {"type": "date"},
        "at": {"type": "datetime"},
        "local": {"type": "datetime"},
        "target": {"type": "text", "choices": ["dev", "prod"], "default": "dev"},
        "level": {"type": "text", "choices": ["LOW", "HIGH"], "default": "LOW"},
        "mode": {"type": "text", "choices": ["full", "quick"], "default": "quick"},
        "until": {"type": "any", "default": None},
    }
    assert definition.parameters == {
        "since": "2026-01-02",
        "at": "2026-01-02T12:00:00+00:00",
        "local": "2026-01-02T12:00:00",
        "level": "HIGH",
        "until": "2026-01-02",
    }
    assert definition.document["steps"]["shell"]["with"] == {"since": "$since"}


@pytest.mark.parametrize("member", [Target.PROD, Level.HIGH])
def test_steps_parse_the_text_of_a_member(member: enum.Enum) -> None:
    assert values.PARSERS["member"](values.to_text(member), type(member)) is member


def test_an_argument_must_fit_its_partition() -> None:
    def wrong_type(day: datetime) -> None: ...

    def with_default(day: str = "2026-01-02") -> None: ...

    with pytest.raises(dg.PipelineError, match=r"annotate it as `datetime\.date`"):
        dg.pipeline(wrong_type, partition=DAILY).define({})
    with pytest.raises(dg.PipelineError, match="its default has no effect"):
        dg.pipeline(with_default, partition=DAILY).define({})


def test_a_pipeline_with_ranges_takes_both_of_their_ends() -> None:
    def one_day(day: str) -> None: ...

    def only_start(day_start: datetime) -> None: ...

    def both(day_start: datetime, day_end: datetime) -> None:
        dg.shell("true")

    ranges: Any = {"day": {"every": "day", "from": "2026-01-01", "max_per_run": 7}}
    with pytest.raises(dg.PipelineError, match="take both"):
        dg.pipeline(one_day, partition=ranges).define({})
    with pytest.raises(dg.PipelineError, match="take both"):
        dg.pipeline(only_start, partition=ranges).define({})
    dg.pipeline(both, partition=ranges).define({})


def test_a_partition_can_be_some_hours_of_one_customer() -> None:
    @dg.task
    def describe(period: datetime, customer: str) -> str:
        return f"{customer} until {period.hour + 4}"

    @dg.pipeline(
        partition={
            "period": {"every": timedelta(hours=4), "from": "2020-01-01"},
            "customer": ["acme", "007"],
        },
        on={"success": [{"pipeline": "events", "window": "1d", "offset": timedelta(hours=-4)}]},
        refresh=timedelta(days=7),
    )
    def usage(period: datetime, customer: str) -> str:
        return describe(period, customer)

    assert usage.run(period=datetime(2021, 1, 1, 8), customer="007").result == "007 until 12"
    with pytest.raises(dg.PipelineError, match="needs a value for `customer`"):
        usage.run()


def test_waits_and_child_runs_are_steps_of_the_engine() -> None:
    @dg.pipeline(partition=DAILY, max_runs=2, deadline=timedelta(seconds=1), pool="db", retry=3)
    def flow(day: date, day_end: datetime) -> None:
        ended = dg.wait(at=day_end, name="ended")
        arrived = dg.wait(until='test -e "$day"', every="5m", timeout="4h", after=ended, day=day)
        approved = dg.approval("Publish?", timeout="12h", after=arrived)
        dg.run_pipeline.options(after=approved)("report", day=day, target=Target.PROD)

    document = flow.define({}).document
    assert (document["max_runs"], document["deadline"]) == (2, "1000ms")
    assert "parameters" not in document
    for step in document["steps"].values():
        del step["x-written-at"]
    assert document["steps"] == {
        "ended": {"type": "wait", "at": "${day_end}"},
        "wait": {
            "type": "wait",
            "until": 'test -e "$day"',
            "every": "5m",
            "timeout": "4h",
            "with": {"day": "$day"},
            "needs": ["ended"],
        },
        "approval": {
            "type": "approval",
            "message": "Publish?",
            "timeout": "12h",
            "needs": ["wait"],
        },
        "report": {
            "type": "run",
            "pipeline": "report",
            "with": {"day": "$day", "target": "prod"},
            "needs": ["approval"],
        },
    }


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "exactly one of"),
        ({"at": "2026-01-02T00:00:00Z", "interval": "1m"}, "no option `interval`"),
        ({"at": datetime(2026, 1, 2)}, "needs a time zone"),
    ],
)
def test_mistakes_in_a_wait_are_reported(options: dict[str, Any], message: str) -> None:
    with pytest.raises(dg.PipelineError, match=message):
        dg.pipeline(lambda: dg.wait(**options)).define({})


@pytest.mark.parametrize("inline", [False, True])
def test_tasks_receive_the_partition(daily: Any, inline: bool) -> None:
    run = daily.nightly.run(day=date(2026, 3, 29), target=daily.Target.PROD, inline=inline)
    assert run.result == "29 March has 23 hours in PROD"


def test_an_inline_run_refuses_a_child_run(daily: Any) -> None:
    with pytest.raises(dg.PipelineError, match="`nightly` starts a deployed pipeline"):
        daily.parent.run(inline=True)


def test_a_deployed_pipeline_is_started_and_backfilled(daily: Any, cluster: str) -> None:
    assert dg.deploy(daily.nightly, {"target": daily.Target.PROD}, on=cluster).version == 1
    assert not dg.deploy(daily.nightly, on=cluster).is_changed
    first, second = (
        dg.start("nightly", {"day": date(2026, 1, 2)}, idempotency_key="k", on=cluster)
        for _ in range(2)
    )
    assert first.id == second.id
    assert first.result == "02 January has 24 hours in PROD"
    backfill = dg.backfill("nightly", date(2026, 1, 1), "2026-01-02", only="missing", on=cluster)
    assert (backfill.partitions, backfill.wait().status) == (["2026-01-01"], "finished")
    built, unbuilt = dg.partition_status("nightly", "2026-01-02", date(2026, 1, 3), on=cluster)
    assert (built.state, built.run_id) == ("succeeded", first.id)
    assert (unbuilt.state, unbuilt.run_id) == ("missing", None)
    preview = dg.backfill("nightly", "2026-01-02", downstream=True, dry_run=True, on=cluster)
    assert preview.plan == [built]
    assert dg.backfill(only="stale", on=cluster).id is None
    assert daily.parent.run(on=cluster).status == "succeeded"
    assert dg.Run("nightly-2026-01-05", on=cluster).result == "05 January has 24 hours in PROD"


def test_a_run_tells_whether_it_is_stale(project: Project, cluster: str) -> None:
    day = "2026-01-02"
    text = "partition: {day: {every: day, from: 2026-01-01}}\nsteps: {a: {type: stub}}\n"
    (project.root / "raw.yaml").write_text(text)
    (project.root / "report.yaml").write_text(text + "on: {success: [raw]}")
    dg.deploy_directory(".", on=cluster)

    def staleness() -> list[bool]:
        return [run.status == "stale" for run in dg.runs("report", status="succeeded", on=cluster)]

    dg.backfill("raw", day, downstream=True, on=cluster).wait()
    assert staleness() == [False]
    repair = dg.start("raw", {"day": day}, on=cluster).wait()
    assert staleness() == [True]
    dg.backfill("report", day, on=cluster).wait()
    assert staleness() == [False, True]
    repair.invalidate("wrong")
    assert staleness() == [True, True]
    assert dg.runs("report", on=cluster)[0].wait().status == "stale"


def test_a_directory_is_deployed_as_a_release(project: Project, cluster: str) -> None:
    for name in ("first", "second"):
        (project.root / f"{name}.yaml").write_text("steps: {a: {type: stub}}")
    assert dg.deploy_directory(".", on=cluster).versions == {"first": 1, "second": 1}
    release = dg.deploy_directory(".", exclude=["second.yaml"], on=cluster)
    assert (release.versions, release.withdrawn) == ({"first": 1}, ["second"])
