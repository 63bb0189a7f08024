"""A step sees the same process as a program that is started by hand, and ends like one."""

import json
import re
from fnmatch import fnmatchcase
from itertools import chain

import pytest

import differences
from harness import PROBES, REPOSITORY, Project
from modes import ALL_MODES, PLAIN_COMMAND

PROBE = PROBES / "process.py"


def assert_same_facts(expected, actual, mode):
    patterns = list(chain.from_iterable(differences.allowed(mode).values()))
    lines = []
    for fact in sorted(expected | actual):
        is_allowed = any(fnmatchcase(fact, pattern) for pattern in patterns)
        if not is_allowed and expected.get(fact) != actual.get(fact):
            lines.append(f"{fact}: {expected.get(fact)!r} by hand, {actual.get(fact)!r} as a step")
    if lines:
        pytest.fail("\n".join(["C28 does not list these differences:", *lines]), pytrace=False)


@pytest.mark.parametrize("mode", ALL_MODES, ids=str)
@pytest.mark.parametrize("cpus", [1, 2])
def test_same_process(user, by_hand, engine, mode, cpus):
    expected = json.loads(by_hand(PROBE, cpus))
    actual = json.loads(engine.as_step(Project(user, PROBE), resources={"cpus": cpus}))

    # Dagmar can fall back to another mode, which would leave this one untested.
    assert actual["has tracer"] == mode.is_traced
    assert ("forkserver" in actual["main module"]) == mode.is_forked
    assert ("variable DAGMAR_RESIDENT" in actual) == (mode.is_resident or mode.shares_short_calls)
    assert ("variable DAGMAR_ON_CLUSTER" in actual) == mode.is_on_cluster
    assert_same_facts(expected, actual, mode)


@pytest.mark.parametrize("mode", [mode for mode in ALL_MODES if not mode.is_resident], ids=str)
@pytest.mark.parametrize("probe", ["exit_handlers.py", "native_exit"])
def test_same_exit(user, by_hand, engine, probe):
    assert engine.as_step(Project(user, PROBES / probe)) == by_hand(PROBES / probe)


def test_the_allowed_differences_are_those_of_the_guarantee():
    page = (REPOSITORY / "docs/reference/guarantees.md").read_text()
    section = page.partition("\n## C28. ")[2].partition("\n## ")[0]
    documented = re.findall(r"^- \*\*(.+?)\.\*\*", section, re.MULTILINE)
    assert documented == list(differences.allowed(PLAIN_COMMAND))
