"""Programs that use real libraries print the same by hand and as a step."""

import pytest

from harness import SUITE, Project
from modes import MODES


def programs(directory, *marks):
    paths = sorted((SUITE / "programs" / directory).glob("[a-z]*"))
    return [pytest.param(path, id=path.stem, marks=marks) for path in paths]


@pytest.mark.parametrize("mode", MODES, ids=str)
@pytest.mark.parametrize("program", programs("light") + programs("heavy", pytest.mark.heavy))
def test_same_output(user, by_hand, engine, program):
    expected = by_hand(program)
    assert engine.as_step(Project(user, program)) == expected
