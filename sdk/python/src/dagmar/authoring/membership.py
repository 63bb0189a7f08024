"""Finds out whether a future is hashed for a test such as `status(job) in {"done", "failed"}`.

asyncio and its users keep futures in sets, so `__hash__` cannot always raise. It does not receive
the set either, so this reads the instruction that the caller is executing.
"""

from __future__ import annotations

import dis
from functools import lru_cache
from types import CodeType, FrameType


def is_meant_for_value(frame: FrameType, *, was_hashed: bool) -> bool:
    """Whether the frame executes an `in` that cannot find the future itself."""
    if str(frame.f_globals.get("__name__")).startswith("asyncio."):
        return False
    tests = _tests(frame.f_code)
    # A future that was never hashed is in no set.
    return frame.f_lasti in tests and (tests[frame.f_lasti] or not was_hashed)


@lru_cache(maxsize=64)
def _tests(code: CodeType) -> dict[int, bool]:
    """For the offset of each `in`, whether it searches a constant."""
    found, previous = {}, ""
    for instruction in dis.get_instructions(code):
        if instruction.opname == "CONTAINS_OP":
            found[instruction.offset] = previous == "LOAD_CONST"
        previous = instruction.opname
    return found
