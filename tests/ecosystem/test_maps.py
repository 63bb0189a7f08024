"""The items of a map are as independent as programs that are started one after another."""

import json

import pytest

from harness import PROBES, Project
from modes import CLUSTER_FUNCTION, MODES, PLAIN_FUNCTION

ITEMS = 3
LIBRARIES = ["random", "numpy.random", pytest.param("torch", marks=pytest.mark.heavy)]
ENSEMBLE = PROBES / "ensemble.py"


def assert_independent(outputs, output_by_hand):
    members = [json.loads(output) for output in outputs]
    assert len({member["unseeded"] for member in members}) == ITEMS
    assert {member["seeded"] for member in members} == {json.loads(output_by_hand)["seeded"]}


@pytest.mark.parametrize("mode", [PLAIN_FUNCTION, CLUSTER_FUNCTION], ids=str)
@pytest.mark.parametrize("library", LIBRARIES)
def test_ensemble(user, by_hand, engine, library):
    outputs = engine.as_map(Project(user, ENSEMBLE), ITEMS, env={"LIBRARY": library})
    assert_independent(outputs, by_hand(ENSEMBLE, LIBRARY=library))


@pytest.mark.parametrize("mode", [PLAIN_FUNCTION, CLUSTER_FUNCTION], ids=str)
@pytest.mark.parametrize("library", LIBRARIES)
def test_warm_ensemble(user, by_hand, engine, library):
    project = Project(user, ENSEMBLE)
    outputs = engine.as_map(project, ITEMS, env={"LIBRARY": library}, warm=[library])
    assert all(json.loads(output)["was_preloaded"] for output in outputs)
    assert_independent(outputs, by_hand(ENSEMBLE, LIBRARY=library))


@pytest.mark.parametrize("mode", MODES, ids=str)
def test_checkpointed_sweep(user, by_hand, engine):
    sweep = PROBES / "sweep.py"
    expected = [by_hand(sweep, item=str(item)).strip() for item in range(ITEMS)]
    project = Project(user, sweep)

    # The second run must find nothing of the first.
    for _ in range(2):
        logs = engine.as_map(project, ITEMS, retry=2)
        assert [log.splitlines()[-1] for log in logs] == expected
