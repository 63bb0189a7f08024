"""Programs that use real libraries print the same by hand and as a step."""

import pytest

from harness import PROGRAMS, Project
from modes import MODES


@pytest.mark.parametrize("mode", MODES, ids=str)
@pytest.mark.parametrize("program", PROGRAMS)
def test_same_output(user, by_hand, engine, program):
    expected = by_hand(program)
    assert engine.as_step(Project(user, program)) == expected
