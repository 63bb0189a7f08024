"""Guarantee C29: wherever and however a pipeline runs, it reads like a plain local run."""

import hashlib
import itertools
import json
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache

import pytest

from matrix.observations import (
    Facts,
    assert_same,
    mlflow_runs,
    objects,
    observe,
    run_log,
    select,
    steps,
)
from matrix.places import SECRET, Place, Run

PLACES = [
    "local",
    "docker",
    "podman",
    "cluster",
    "cluster_docker",
    "cluster_podman",
    "argo",
    "step_functions",
]
TAG = 'Zoë\'s "best" 100%'

#: What steps send to MLflow themselves. A retry keeps the first step, and repeats the second.
OWN_BASELINE = "mlflow metric own_baseline"
OWN_TRAIN = "mlflow metric own_train"


@dataclass(frozen=True)
class Case:
    """Each run also has a catalog in MinIO and a tracker."""

    pipeline: str
    run_log_store: str
    #: The step that fails while its source is broken.
    failing_step: str

    def __str__(self) -> str:
        return f"{self.pipeline}-{self.run_log_store}"

    def prepare(self, place: Place, run_id: str | None = None) -> Run:
        run_id = run_id or f"run-{uuid.uuid4().hex[:12]}"
        arguments = ["--tag", TAG, "-p", f"source={place.services.source_url}"]
        return place.prepare(run_id, self.pipeline, self.run_log_store, *arguments)


REPORT = Case("report", "postgres", "train")
CASES = [REPORT, Case("sweep", "sqlite", "fit[1].fit"), Case("sweep", "s3", "fit[1].fit")]

every_case = pytest.mark.parametrize("case", CASES, ids=str)
every_place = pytest.mark.parametrize("place", PLACES, indirect=True)

Oracle = Callable[[Case], Facts]


@pytest.fixture(scope="session")
def plain(places: Callable[[str], Place]) -> Oracle:
    """What can be read of a local run that succeeds at once."""

    @cache
    def facts(case: Case) -> Facts:
        local = places("local")
        run = case.prepare(local)
        local.execute(run)
        assert run_log(local, run)["status"] == "SUCCESS"
        return observe(local, run)

    return facts


@every_case
def test_destinations_hold_the_plain_run(case: Case, plain: Oracle) -> None:
    """The other tests cannot notice what is lost or renamed in every place alike."""
    facts = plain(case)
    assert SECRET not in repr(facts)

    copies = {}
    for path, content in select(facts, "catalog ").items():
        if not path.endswith(".execution.log"):
            copies[path] = hashlib.sha256(content).hexdigest()
    assert_same(select(facts, "dagmar file "), copies)

    # MLflow forbids some of the names, so only the values of each series are compared.
    recorded = [_values(series) for series in select(facts, "dagmar series ").values()]
    numbers = [values for values in recorded if not isinstance(values[0], str)]
    own = [[7], [0.2]] if case == REPORT else []
    tracked = [_values(metric["series"]) for metric in select(facts, "mlflow metric ").values()]
    assert sorted(tracked) == sorted(numbers + own)
    assert facts["mlflow experiment"] == TAG
    assert facts["mlflow status"] == "FINISHED"

    if case.run_log_store == "s3":
        assert_same(select(facts, "dagmar step "), select(facts, "copy step "))
    else:
        assert len(select(facts, "sql metrics ")) == sum(map(len, recorded))


@every_case
@every_place
def test_once(place: Place, case: Case, plain: Oracle) -> None:
    run = case.prepare(place)
    place.execute(run)

    _assert_delivered(place, run, plain(case))


@every_case
@every_place
def test_retry(place: Place, case: Case, plain: Oracle) -> None:
    run = _failed_run(place, case)
    place.retry(run)

    _assert_delivered(place, run, plain(case))
    _assert_retried(place, run, case)


@every_case
@every_place
def test_outage(place: Place, case: Case, plain: Oracle) -> None:
    run = case.prepare(place)
    with place.services.outage():
        place.execute(run)
        place.restart()
    place.catch_up(run)

    _assert_delivered(place, run, plain(case), exempt=(OWN_BASELINE, OWN_TRAIN))


@pytest.mark.parametrize("place", ["local", "cluster"], indirect=True)
def test_retry_during_an_outage(place: Place, plain: Oracle) -> None:
    run = _failed_run(place, REPORT)
    with place.services.outage():
        place.retry(run)
        place.restart()
        assert len(place.owed(run)) == len(place.destinations(run.run_log_store))
    place.catch_up(run)

    _assert_delivered(place, run, plain(REPORT), exempt=(OWN_TRAIN,))
    _assert_retried(place, run, REPORT)


@pytest.mark.parametrize("place", ["local"], indirect=True)
def test_interrupted_deliveries(place: Place, plain: Oracle) -> None:
    """Each try gets a little further, and never learns that its last request has had an effect."""
    proxies = place.services.proxies.values()
    run = _failed_run(place, REPORT)
    with place.services.outage():
        place.retry(run)
        for answers in itertools.count():
            if not place.owed(run):
                break
            assert answers < 200, "the deliveries never end"
            for proxy in proxies:
                proxy.restore()
                proxy.answers_left = answers
            place.catch_up(run)

    _assert_delivered(place, run, plain(REPORT), exempt=(OWN_TRAIN,))
    _assert_retried(place, run, REPORT)


@pytest.mark.parametrize("place", ["local", "cluster"], indirect=True)
def test_another_project_uses_the_same_id(
    place: Place, places: Callable[[str], Place], plain: Oracle
) -> None:
    services = place.services
    first = REPORT.prepare(places("local"))
    places("local").execute(first)
    _failed_run(place, REPORT, first.id)

    rows = services.query("postgres", f"SELECT status FROM runs WHERE run = '{first.id}'")
    assert sorted(row["status"] for row in rows) == ["FAIL", "SUCCESS"]
    assert _mlflow_statuses(place, first) == ["FAILED", "FINISHED"]
    assert_same(select(plain(REPORT), "catalog "), objects(services, f"artifacts/{first.id}/"))
    assert objects(services, f"artifacts/{first.id}~")


@pytest.mark.parametrize("place", ["cluster", "argo", "step_functions"], indirect=True)
def test_a_copy_that_would_be_lost_is_refused(place: Place) -> None:
    run = REPORT.prepare(place)
    file = run.root / "place.yaml"
    place.dagmar(run, "lint", "-c", file.name)
    configuration = json.loads(file.read_text())
    file.write_text(json.dumps(configuration | {"catalog": {"type": "file-system"}}))

    for command in (["lint", "-c", file.name], ["run", *run.arguments]):
        result = place.attempt(run, *command)
        assert result.returncode != 0
        assert "catalog" in result.stdout + result.stderr


def _failed_run(place: Place, case: Case, run_id: str | None = None) -> Run:
    """A run whose failure has reached the destinations."""
    run = case.prepare(place, run_id)
    with place.services.broken_source():
        place.execute(run)
    assert steps(run_log(place, run))[case.failing_step]["status"] == "FAIL"
    place.wait_for_deliveries(run)
    return run


def _assert_delivered(
    place: Place, run: Run, expected: Facts, exempt: tuple[str, ...] = ()
) -> None:
    assert run_log(place, run)["status"] == "SUCCESS"
    place.wait_for_deliveries(run)
    assert_same(expected, observe(place, run), exempt)
    assert place.owed(run) == []

    # One more delivery changes nothing.
    place.deliver_again(run)
    assert_same(expected, observe(place, run), exempt)


def _assert_retried(place: Place, run: Run, case: Case) -> None:
    """Only the failed step has run twice, and MLflow still shows its failure."""
    recorded = steps(run_log(place, run))
    assert [path for path in recorded if len(recorded[path]["attempts"]) > 1] == [case.failing_step]
    assert _mlflow_statuses(place, run) == ["FAILED", "FINISHED"]


def _mlflow_statuses(place: Place, run: Run) -> list[str]:
    return sorted(found.info.status for found in mlflow_runs(place.services, run))


def _values(series: list[tuple[int | None, float | str]]) -> list[float | str]:
    return [value for _, value in series]
