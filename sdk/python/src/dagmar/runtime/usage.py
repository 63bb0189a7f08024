"""CPU time and peak memory, in the form that the supervisor reads."""

from __future__ import annotations

import resource
import sys


def encode(*usages: resource.struct_rusage) -> bytes:
    """The total CPU time in microseconds and the highest peak in bytes, as two native integers."""
    cpu_seconds = sum(usage.ru_utime + usage.ru_stime for usage in usages)
    peak_kib = max(usage.ru_maxrss for usage in usages)
    numbers = int(cpu_seconds * 1e6), peak_kib << 10
    return b"".join(number.to_bytes(8, sys.byteorder) for number in numbers)


def so_far() -> bytes:
    """The usage of this process, and of the children that it has waited for."""
    return encode(*map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)))
