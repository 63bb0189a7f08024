"""Short calls that use real libraries share a process, unless the next one could tell."""

import shutil

import pytest

from harness import PROBES, Project
from modes import CLUSTER_FUNCTION, PLAIN_FUNCTION

ITEMS = 4
SHORT_CALLS = PROBES / "short_calls"
LIGHT_PROGRAMS = ["resolver"]


def programs():
    for path in sorted(SHORT_CALLS.glob("*/*.py")):
        marks = [] if path.stem in LIGHT_PROGRAMS else pytest.mark.heavy
        yield pytest.param(path, id=path.stem, marks=marks)


@pytest.mark.parametrize("mode", [PLAIN_FUNCTION, CLUSTER_FUNCTION], ids=str)
@pytest.mark.parametrize("program", list(programs()))
def test_short_calls(user, engine, program):
    project = Project(user, SHORT_CALLS / "main.py")
    shutil.copy(program, project.root / "program.py")
    _, by_hand = project.by_hand().split(" ", 1)

    logs = [log.split(" ", 1) for log in engine.as_map(project, ITEMS)]
    assert [result for _, result in logs] == [by_hand] * ITEMS
    assert (len({pid for pid, _ in logs}) < ITEMS) == (program.parent.name == "sharing")
