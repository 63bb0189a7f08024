"""Forks of traced steps. Each gets a tracer of its own, which knows what the server has read.

`fork_server.rs` and `fork.rs` in `provenance/tracer/src` are the other side. Only the start of the
interpreter and the imports are observed, since a new interpreter would not do the server's checks.
"""

from __future__ import annotations

import contextlib
import os
import posix
import sys
from collections.abc import Iterator
from typing import NoReturn

from dagmar.runtime import runner, tracing
from dagmar.runtime.startup._dagmar_imports import announce

if tracing.IS_TRACED:
    import ctypes

#: The command line of a traced step starts with `BINARY __trace REPORT`.
_LAUNCHER_WORDS = 3
_REASON_BYTES_MAX = 500

#: From `linux/seccomp.h`, `linux/filter.h` and `linux/prctl.h`.
_SECCOMP_SET_MODE_FILTER = 1
_SECCOMP_FILTER_FLAG_SPEC_ALLOW = 4
_INSTRUCTION_BYTES = 8
_PR_SET_NO_NEW_PRIVS = 38

#: Set in a server for traced steps. In a child, it is reset once the step has its tracer.
tracer: Tracer | None = None


def begin(working_dir: str) -> None:
    """Called when the server has loaded its own modules."""
    global tracer
    if tracing.IS_TRACED:
        announce(b"pause")
        tracer = Tracer(working_dir)


@contextlib.contextmanager
def observed() -> Iterator[None]:
    """What the server reads meanwhile is an input of all its steps."""
    if tracer:
        announce(b"resume")
    yield
    if tracer:
        announce(b"pause")


class Tracer:
    def __init__(self, working_dir: str) -> None:
        numbers = os.environ.pop("_DAGMAR_TRACER").split(",")
        self._pid, self._program, self._inputs = map(int, numbers)
        self.fds = (self._program, self._inputs)
        for fd in self.fds:
            os.set_inheritable(fd, False)
        #: Until the imports have ended, the tracer is a child of the server.
        self.is_running = True
        self._server = os.getpid()
        self._below_project = os.sep + os.path.normpath(working_dir)
        self._filter = _FilterInstaller()

        #: How the supervisor would have started the step of this child.
        self._argv: list[bytes] = []
        self._environment: dict[bytes, bytes] = {}

    def end_imports(self, copy: str) -> str:
        """Returns a hazard or "". `copy` is the project, if each step has its own."""
        announce(b"resume")
        announce(b"ready" + os.fsencode(copy))
        self.is_running = False
        if os.waitpid(self._pid, 0)[1] != 0:
            reason = os.pread(self._inputs, _REASON_BYTES_MAX, 0).decode(errors="replace")
            return reason or "the tracer of the fork server died"
        if copy and self._below_project != "/." and copy + self._below_project != os.getcwd():
            return "`working_dir` leads through a link, or out of the project"
        return ""

    def take_step(self, argv: list[bytes], environment: dict[bytes, bytes]) -> list[bytes]:
        """Called in a child with its request. Returns the command line of the interpreter."""
        self._argv, self._environment = argv, environment
        return argv[_LAUNCHER_WORDS:]

    def start_cold(self, reason: str) -> NoReturn:
        """Runs the step in a new interpreter, under a tracer that knows nothing of the server."""
        self._environment[runner.COLD_START] = os.fsencode(reason)
        self._execute(self._argv)

    def attach(self) -> None:
        """Turns this process into the tracer of a fork, in which the call returns."""
        global tracer
        reader, writer = os.pipe()
        if step := os.fork():
            os.set_inheritable(self._inputs, True)
            os.set_inheritable(writer, True)
            numbers = [b"%d" % number for number in (step, self._server, self._inputs, writer)]
            project = os.fsencode(os.getcwd().removesuffix(self._below_project))
            binary, _, *report_and_command = self._argv
            self._execute([binary, b"__trace-fork", *numbers, project, *report_and_command])

        tracer = None
        for fd in (writer, *self.fds):
            os.close(fd)
        with open(reader, "rb", buffering=0) as pipe:
            message = pipe.readall()
        if not message:
            # The tracer starts a new interpreter instead.
            os._exit(1)
        self._filter.install(message)

    def _execute(self, argv: list[bytes]) -> NoReturn:
        posix.execve(f"/proc/self/fd/{self._program}", argv, self._environment)


class _FilterInstaller:
    """Does what `seccomp_filter.rs` does for other steps. A process can only filter itself."""

    def __init__(self) -> None:
        class Program(ctypes.Structure):
            _fields_ = (("length", ctypes.c_ushort), ("instructions", ctypes.c_char_p))

        self._program = Program()
        library = ctypes.CDLL(None)
        self._syscall, self._prctl = library.syscall, library.prctl
        self._syscall.argtypes = [ctypes.c_long] * 4
        self._prctl.argtypes = [ctypes.c_int, *[ctypes.c_ulong] * 4]

    def install(self, message: bytes) -> None:
        """`message` has the number of the system call `seccomp`, and then the instructions."""
        number, instructions = int.from_bytes(message[:4], sys.byteorder), message[4:]
        self._program.length = len(instructions) // _INSTRUCTION_BYTES
        self._program.instructions = instructions
        address = ctypes.addressof(self._program)
        call = (number, _SECCOMP_SET_MODE_FILTER, _SECCOMP_FILTER_FLAG_SPEC_ALLOW, address)

        # The tracer notices if this fails again, since it sees no call.
        if self._syscall(*call) != 0:
            self._prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
            self._syscall(*call)
