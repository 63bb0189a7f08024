"""A resident process: it runs one step after another, and keeps what they have loaded.

The first step is that of the command line. `worker/supervisor/src/resident_processes.rs`
describes how the others arrive. This is the loop for `reuse`; `short_calls` and `concurrency` have
their own.
"""

from __future__ import annotations

import gc
import os
import sys
import time

from dagmar.runtime import (
    calls,
    event_loop,
    open_files,
    parameters,
    relaunch,
    runner,
    tracing,
    usage,
)
from dagmar.runtime.gpus import driver
from dagmar.runtime.parameters import ARGUMENTS, ENVIRONMENT, FS_CODEC, INPUTS

FINISHED, LOADED, EXITING, DECLINED = range(4)

_INHERITED_SOCKET = 3
_LENGTH_BYTES = 4
#: Most steps are shorter than this, and take a single read.
_FIRST_READ_BYTES = 4 << 10

TRACE_REPORT = b"DAGMAR_TRACE_REPORT"

#: `PYTHONUNBUFFERED`, which steps have by default, also turns off the buffers of the C library.
_IS_UNBUFFERED = getattr(sys.stdout, "write_through", False)

#: The descriptor of the socket to the supervisor, once it is taken.
socket = -1


def main() -> None:
    program, mode, target, aliases, *returns = sys.argv
    take_socket()
    # The C library never frees the value of a variable, so these are kept out of the environment.
    arguments = ENVIRONMENT.get(ARGUMENTS)
    parameters.unset_variable(ARGUMENTS)
    runner.set_up_process(aliases)
    process = _Process(mode, target, aliases)
    event_loop.begin_sharing()
    while True:
        exit_code = process.run_step(arguments, returns)
        send(FINISHED, exit_code)
        process.surroundings.restore()
        if exit_code != 0:
            # The frames of an exception can hold much memory, and often in cycles.
            gc.collect()

        if not (step := receive()):
            break
        if step.command_line:
            returns = returns_in(step.command_line, program)
        arguments = step.variables.pop(ARGUMENTS, arguments)
        for name, value in step.variables.items():
            process.surroundings.change_variable(name, value)
    calls.unload()
    event_loop.end_sharing()


def take_socket() -> int:
    """Moves the socket to a descriptor that child processes do not inherit."""
    global socket
    socket = os.dup(_INHERITED_SOCKET)
    os.close(_INHERITED_SOCKET)
    # The project may have modules of these names. A fork server has unlisted them already.
    for name in ("resource", "select"):
        sys.modules.pop(name, None)
    return socket


def return_socket() -> None:
    """Undoes `take_socket`, for the interpreter that is about to replace this one."""
    if socket >= 0:
        os.dup2(socket, _INHERITED_SOCKET)


def send(kind: int, exit_code: int = 0) -> None:
    os.write(socket, bytes([kind, exit_code]) + usage.so_far())


class Step:
    """How a step differs from the previous one."""

    def __init__(self, strings: list[bytes]) -> None:
        count = int(strings[0])
        #: Empty if it is the same again.
        self.command_line = strings[1 : count + 1]
        #: None for those that are to be removed.
        self.variables: dict[bytes, bytes | None] = {}
        for change in strings[count + 1 :]:
            name, is_set, value = change.partition(b"=")
            self.variables[name] = value if is_set else None


def receive() -> Step | None:
    """None if there is no further step."""
    message = bytearray(os.read(socket, _FIRST_READ_BYTES))
    while len(message) < _LENGTH_BYTES + int.from_bytes(message[:_LENGTH_BYTES], sys.byteorder):
        if not (more := os.read(socket, 1 << 16)):
            return None
        message += more
    return Step(bytes(message[_LENGTH_BYTES:-1]).split(b"\0"))


def returns_in(command_line: list[bytes], program: str) -> list[str]:
    """The words of a step's command line that `attempt.begin` reads."""
    argv = [word.decode(*FS_CODEC) for word in command_line]
    # A launcher, such as the tracer, may come first.
    _, _, _, _, *returns = argv[argv.index(program) :]
    return returns


class Surroundings:
    """The variables, working directory and standard streams with which each step starts."""

    def __init__(self) -> None:
        self._descriptors = {fd: os.dup(fd) for fd in (1, 2)}
        self.remember()

    def remember(self) -> None:
        self.variables = dict(ENVIRONMENT)
        self._directory = os.getcwdb()
        self._streams = sys.stdout, sys.stderr

    def restore(self) -> None:
        """Undoes what a step has changed for itself."""
        parameters.reset()
        if self.variables != ENVIRONMENT:
            for name in {*ENVIRONMENT, *self.variables}:
                if ENVIRONMENT.get(name) != self.variables.get(name):
                    self.change_variable(name, self.variables.get(name))
        os.chdir(self._directory)
        sys.stdout, sys.stderr = self._streams
        for fd, original in self._descriptors.items():
            os.dup2(original, fd)

    def change_variable(self, name: bytes, value: bytes | None) -> None:
        if value is None:
            parameters.unset_variable(name)
            self.variables.pop(name, None)
        else:
            parameters.set_variable(name, value)
            self.variables[name] = value
        if name == b"TZ":
            time.tzset()


class _Process:
    """Each step starts in the state after the function was imported and constructed."""

    def __init__(self, mode: str, target: str, aliases: str) -> None:
        self._mode, self._target, self._aliases = mode, target, aliases
        self._pid = os.getpid()
        self._is_loaded = False
        self._open_files = open_files.Flusher()
        self.surroundings = Surroundings()

    def run_step(self, arguments: bytes | None, returns: list[str]) -> int:
        """Runs a step, and returns the code with which a fresh process would exit."""
        if tracing.IS_TRACED:
            tracing.begin_item(os.fsdecode(ENVIRONMENT[TRACE_REPORT]))
        if arguments is not None:
            INPUTS.provide(arguments.decode())
        # It has the arguments, so only `os.environ` gets it, and not the C library.
        call = relaunch.describe(self._target, self._aliases, returns, arguments)
        ENVIRONMENT[relaunch.CALL] = self.surroundings.variables[relaunch.CALL] = call
        try:
            load = None if self._is_loaded else self._load
            runner.run_step(self._mode, self._target, returns, load)
            relaunch.wait_for_others()
            # The next step may read them. An error ends the process, and so fails this one.
            self._open_files.flush()
            exit_code = 0
        except SystemExit as exit_:
            exit_code = exit_code_of(exit_.code)
        if os.getpid() != self._pid:
            # The step has forked, and this is its child.
            sys.exit(exit_code)
        # A process group of PyTorch would outlive its other members, and break the next step.
        if not flush_streams() or relaunch.has_happened():
            sys.exit(exit_code)
        if exit_code != 0 and driver.has_unusable_context():
            sys.exit(exit_code)
        if tracing.IS_TRACED:
            tracing.end_item()
        return exit_code

    def _load(self) -> None:
        calls.load(runner.resolve(self._target))
        tracing.end_startup()
        self._is_loaded = True
        self.surroundings.remember()
        send(LOADED)


def exit_code_of(code: object) -> int:
    if code is None or isinstance(code, int):
        return (code or 0) & 0xFF
    print(code, file=sys.stderr)
    return 1


def flush_streams() -> bool:
    """Writes out all buffered output. Returns false if the step has closed a standard stream."""
    try:
        for stream in (sys.stdout, sys.stderr):
            stream.flush()
    except (AttributeError, OSError, ValueError):
        # The step's own replacement, which the next step does not get.
        pass
    for original in (sys.__stdout__, sys.__stderr__):
        try:
            original.flush()  # type: ignore[union-attr]
        except (AttributeError, OSError, ValueError):
            return False
    if not _IS_UNBUFFERED:
        from ctypes import CDLL

        CDLL(None).fflush(None)
    return True
