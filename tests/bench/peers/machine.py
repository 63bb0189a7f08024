"""Linux facilities for isolating and measuring a tree of processes."""

import contextlib
import ctypes
import fcntl
import os
import platform
import re
import signal
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

CPUS = 2

LIBC = ctypes.CDLL(None)
CLONE_NEWNET = 0x40000000
IFF_UP = 1
PR_SET_CHILD_SUBREAPER = 36
SIOCSIFFLAGS = 0x8914

SYS_PERF_EVENT_OPEN = {"x86_64": 298, "aarch64": 241}
PERF_ATTR_SIZE_VER0 = 64
PERF_COUNT_SW_TASK_CLOCK = 1
PERF_FLAG_FD_CLOEXEC = 8
PERF_TYPE_SOFTWARE = 1
# The bits `inherit`, `exclude_kernel` and `exclude_hv`. The last two make the counter available
# without privileges; a task clock still counts time in the kernel.
PERF_ATTR_FLAGS = 1 << 1 | 1 << 5 | 1 << 6

CpuClock = Callable[[], float]


def isolate() -> None:
    """Limits this process and its descendants to two CPUs and loopback, and adopts orphans."""
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:CPUS])
    LIBC.prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    if LIBC.unshare(CLONE_NEWNET) != 0:
        print("warning: cannot create a network namespace; using the host's", file=sys.stderr)
        return
    with socket.socket() as control:
        fcntl.ioctl(control, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))


def cpu_clock() -> CpuClock:
    """Returns a clock of the CPU seconds used by this process and all its future descendants."""
    header = (PERF_TYPE_SOFTWARE, PERF_ATTR_SIZE_VER0, PERF_COUNT_SW_TASK_CLOCK)
    attributes = ctypes.create_string_buffer(struct.pack("IIQ24xQ16x", *header, PERF_ATTR_FLAGS))
    number = SYS_PERF_EVENT_OPEN.get(platform.machine(), -1)
    counter = LIBC.syscall(number, attributes, 0, -1, -1, PERF_FLAG_FD_CLOEXEC)
    if counter < 0:
        print("warning: no perf counters; CPU times cover the whole machine", file=sys.stderr)
        return machine_cpu_seconds
    return lambda: struct.unpack("Q", os.read(counter, 8))[0] / 1e9


def machine_cpu_seconds() -> float:
    ticks = map(int, Path("/proc/stat").read_text().split()[1:8])
    user, nice, system, _idle, _iowait, irq, softirq = ticks
    return (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK")


def descendants() -> dict[int, int]:
    """Returns the session id of each descendant of this process, by process id."""
    children: dict[int, list[int]] = {}
    sessions = {}
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(OSError):
            stat = Path(f"/proc/{pid}/stat").read_text()
            _state, parent, _group, session, *_ = stat.rpartition(")")[2].split()
            children.setdefault(int(parent), []).append(pid)
            sessions[pid] = int(session)
    found = {}
    pending = [os.getpid()]
    while pending:
        for child in children.get(pending.pop(), []):
            found[child] = sessions[child]
            pending.append(child)
    return found


def kill_descendants(session: int | None = None) -> None:
    """Kills all descendants of this process, or those in one session."""
    # Repeats, because a process can fork before the signal arrives.
    for _ in range(100):
        pids = [pid for pid, its_session in descendants().items() if session in (None, its_session)]
        if not pids:
            return
        for pid in pids:
            with contextlib.suppress(OSError):
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, os.WNOHANG)
        time.sleep(0.02)


def describe(directory: Path) -> dict[str, object]:
    """Describes the hardware and the system, without identifying the machine."""
    model = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    df = subprocess.check_output(["df", "--output=fstype", directory], text=True)
    return {
        "cpu": model[1] if model else platform.machine(),
        "cpus": min(CPUS, len(os.sched_getaffinity(0))),
        "memory_gib": round(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30),
        "file_system": df.split()[-1],
        "linux": ".".join(platform.release().split(".")[:2]),
        "python": platform.python_version(),
        "load_before": round(os.getloadavg()[0], 1),
    }
