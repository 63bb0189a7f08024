"""CPU time and peak memory, in the form that the supervisor reads."""

from __future__ import annotations

import resource
import struct


def encode(*usages: resource.struct_rusage) -> bytes:
    """The total CPU time in microseconds and the highest peak in bytes, as two native integers."""
    cpu_seconds = 0.0
    peak_kib = 0
    for usage in usages:
        cpu_seconds += usage.ru_utime + usage.ru_stime
        peak_kib = max(peak_kib, usage.ru_maxrss)
    return struct.pack("=QQ", int(cpu_seconds * 1e6), peak_kib << 10)


def so_far() -> bytes:
    """The usage of this process, and of the children that it has waited for."""
    return encode(*map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)))
