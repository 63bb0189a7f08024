"""Replaces the command line of this process, so that `ps` names the run and the step."""

from __future__ import annotations

import os
import posix
from contextlib import suppress

from dagmar.runtime.parameters import ENVIRONMENT

#: Where the command line is in memory. A longer title is cut.
_addresses: range | None = None


def set_to_step(step: bytes | None = None) -> None:
    """`step` replaces the path of the current step."""
    global _addresses
    step = step or ENVIRONMENT.get(b"DAGMAR_STEP", b"")
    title = b"dagmar %s/%s" % (ENVIRONMENT.get(b"DAGMAR_RUN", b""), step)
    # A sandbox can forbid this.
    with suppress(OSError):
        if _addresses is None:
            _addresses = range(*map(own_stat_field, (48, 49)))
        room = len(_addresses)
        memory = posix.open(b"/proc/self/mem", os.O_WRONLY)
        try:
            os.pwrite(memory, title[: room - 1].ljust(room, b"\0"), _addresses.start)
        finally:
            os.close(memory)


def own_stat_field(number: int) -> int:
    """A field of `/proc/self/stat`, by its number in proc(5)."""
    file = posix.open(b"/proc/self/stat", os.O_RDONLY)
    try:
        # Field 2 ends at the last parenthesis and may contain spaces.
        return int(os.read(file, 4096).rpartition(b")")[2].split()[number - 3])
    finally:
        os.close(file)
