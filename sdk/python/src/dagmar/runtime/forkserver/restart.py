"""Starts the server again without an import that has failed a check, since none can be undone.

The process stays the same, so the supervisor and a tracer see only that its imports take longer.
"""

from __future__ import annotations

import marshal
import os
import sys
from typing import NoReturn

from dagmar.runtime.forkserver import traced
from dagmar.runtime.forkserver.imports import Imports

#: The descriptor of a file with what the server knew before the restart.
_STATE_VARIABLE = b"_DAGMAR_RESTART"


def execute(environment: list[bytes], imports: Imports, control_fd: int) -> NoReturn:
    """`environment` is the supervisor's first message, which it does not send again."""
    import tempfile

    with tempfile.TemporaryFile() as state:
        marshal.dump((environment, vars(imports)), state)
        state.seek(0)

        kept = {0, 1, 2, control_fd, state.fileno(), *(traced.tracer.fds if traced.tracer else ())}
        for fd in map(int, os.listdir("/proc/self/fd")):
            # The listing's own descriptor is gone by now.
            if os.path.lexists(f"/proc/self/fd/{fd}"):
                os.set_inheritable(fd, fd in kept)

        # These files show the start of this process, without the changes of the imports.
        _, *arguments = _read_strings("/proc/self/cmdline")
        variables = dict(
            entry.partition(b"=")[::2] for entry in _read_strings("/proc/self/environ")
        )
        variables[_STATE_VARIABLE] = b"%d" % state.fileno()
        with traced.observed():
            os.execve(sys.executable, [os.fsencode(sys.executable), *arguments], variables)


def take_state() -> tuple[list[bytes], Imports] | None:
    """What was passed to `execute`. None at the first start."""
    fd = os.environb.pop(_STATE_VARIABLE, None)
    if fd is None:
        return None
    with open(int(fd), "rb") as state:
        environment, fields = marshal.load(state)
    imports = Imports()
    vars(imports).update(fields)
    return environment, imports


def _read_strings(path: str) -> list[bytes]:
    with open(path, "rb") as file:
        return file.read().split(b"\0")[:-1]
