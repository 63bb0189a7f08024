"""Finds out how many values an assignment such as `a, b = f()` asks for.

`__iter__` does not receive it, so this reads the instruction that the caller is executing.
"""

from __future__ import annotations

import dis
from functools import lru_cache
from types import CodeType, FrameType
from typing import NamedTuple


class Unpacking(NamedTuple):
    #: The number of targets; None if one of them is starred.
    targets: int | None
    #: Whether the value comes straight from a call, and not from a variable.
    follows_call: bool


def current(frame: FrameType) -> Unpacking | None:
    return _unpackings(frame.f_code).get(frame.f_lasti)


@lru_cache(maxsize=64)
def _unpackings(code: CodeType) -> dict[int, Unpacking]:
    found, previous = {}, ""
    for instruction in dis.get_instructions(code):
        if instruction.opname in ("UNPACK_SEQUENCE", "UNPACK_EX"):
            targets = instruction.arg if instruction.opname == "UNPACK_SEQUENCE" else None
            found[instruction.offset] = Unpacking(targets, previous.startswith("CALL"))
        previous = instruction.opname
    return found
