"""A resident process: it runs one step after another, and keeps what they have loaded.

The first step is that of the command line. `worker/supervisor/src/resident_processes.rs`
describes how the others arrive.
"""

from __future__ import annotations

import gc
import os
import sys
import time

from dagmar.runtime import calls, event_loop, parameters, relaunch, runner, tracing, usage
from dagmar.runtime.parameters import ARGUMENTS, ENVIRONMENT, FS_CODEC, INPUTS

_SOCKET = 3
_FINISHED, _LOADED = 0, 1
_LENGTH_BYTES = 4
#: Most steps are shorter than this, and take a single read.
_FIRST_READ_BYTES = 4 << 10

TRACE_REPORT = b"DAGMAR_TRACE_REPORT"

#: `PYTHONUNBUFFERED`, which steps have by default, also turns off the buffers of the C library.
_IS_UNBUFFERED = getattr(sys.stdout, "write_through", False)


def main() -> None:
    program, mode, target, aliases, *returns = sys.argv
    socket = take_socket()
    # The C library never frees the value of a variable, so these are kept out of the environment.
    arguments = ENVIRONMENT.get(ARGUMENTS)
    parameters.unset_variable(ARGUMENTS)
    # The project may have a module of this name. A fork server has unlisted it already.
    sys.modules.pop("resource", None)
    runner.set_up_process(aliases)
    process = _Process(mode, target, aliases, socket)
    event_loop.begin_sharing()
    while True:
        exit_code = process.run_step(arguments, returns)
        os.write(socket, bytes([_FINISHED, exit_code]) + usage.so_far())
        process.reset(has_failed=exit_code != 0)
        if not (strings := _receive(socket)):
            break
        count = int(strings[0])
        if count:
            returns = returns_in(strings[1 : count + 1], program)
        for change in strings[count + 1 :]:
            name, is_set, value = change.partition(b"=")
            if name == ARGUMENTS:
                arguments = value if is_set else None
            else:
                process.change_variable(name, value if is_set else None)
    calls.unload()
    event_loop.end_sharing()


def take_socket() -> int:
    """Moves the socket to a descriptor that child processes do not inherit."""
    socket = os.dup(_SOCKET)
    os.close(_SOCKET)
    return socket


def returns_in(command_line: list[bytes], program: str) -> list[str]:
    """The words of a step's command line that `attempt.begin` reads."""
    argv = [word.decode(*FS_CODEC) for word in command_line]
    # A launcher, such as the tracer, may come first.
    _, _, _, _, *returns = argv[argv.index(program) :]
    return returns


def _receive(socket: int) -> list[bytes]:
    """The strings of the next step; none if there is no further step."""
    message = bytearray(os.read(socket, _FIRST_READ_BYTES))
    while len(message) < _LENGTH_BYTES + int.from_bytes(message[:_LENGTH_BYTES], sys.byteorder):
        if not (more := os.read(socket, 1 << 16)):
            return []
        message += more
    return bytes(message[_LENGTH_BYTES:-1]).split(b"\0")


class _Process:
    """The state in which each step starts: that after the function was imported and constructed."""

    def __init__(self, mode: str, target: str, aliases: str, socket: int) -> None:
        self._mode, self._target, self._aliases, self._socket = mode, target, aliases, socket
        self._pid = os.getpid()
        self._is_loaded = False
        self._descriptors = {fd: os.dup(fd) for fd in (1, 2)}
        self._remember()

    def run_step(self, arguments: bytes | None, returns: list[str]) -> int:
        """Runs a step, and returns the code with which a fresh process would exit."""
        if tracing.IS_TRACED:
            tracing.begin_item(os.fsdecode(ENVIRONMENT[TRACE_REPORT]))
        if arguments is not None:
            INPUTS.provide(arguments.decode())
        # It has the arguments, so only `os.environ` gets it, and not the C library.
        call = relaunch.describe(self._target, self._aliases, returns, arguments)
        ENVIRONMENT[relaunch.CALL] = self._variables[relaunch.CALL] = call
        try:
            load = None if self._is_loaded else self._load
            runner.run_step(self._mode, self._target, returns, load)
            relaunch.wait_for_others()
            exit_code = 0
        except SystemExit as exit_:
            exit_code = exit_code_of(exit_.code)
        if os.getpid() != self._pid:
            # The step has forked, and this is its child.
            sys.exit(exit_code)
        # A process group of PyTorch would outlive its other members, and break the next step.
        if not _flush_streams() or relaunch.has_happened():
            sys.exit(exit_code)
        if tracing.IS_TRACED:
            tracing.end_item()
        return exit_code

    def reset(self, has_failed: bool) -> None:
        """Undoes what a step has changed for itself."""
        parameters.reset()
        if self._variables != ENVIRONMENT:
            for name in {*ENVIRONMENT, *self._variables}:
                if ENVIRONMENT.get(name) != self._variables.get(name):
                    _change_variable(name, self._variables.get(name))
        os.chdir(self._directory)
        sys.stdout, sys.stderr = self._streams
        for fd, original in self._descriptors.items():
            os.dup2(original, fd)
        if has_failed:
            # The frames of an exception can hold much memory, and often in cycles.
            gc.collect()

    def change_variable(self, name: bytes, value: bytes | None) -> None:
        _change_variable(name, value)
        if value is None:
            self._variables.pop(name, None)
        else:
            self._variables[name] = value

    def _load(self, function: object) -> None:
        calls.load(function)
        tracing.end_startup()
        self._is_loaded = True
        self._remember()
        os.write(self._socket, bytes([_LOADED, 0]) + usage.so_far())

    def _remember(self) -> None:
        self._variables = dict(ENVIRONMENT)
        self._directory = os.getcwdb()
        self._streams = sys.stdout, sys.stderr


def _change_variable(name: bytes, value: bytes | None) -> None:
    if value is None:
        parameters.unset_variable(name)
    else:
        parameters.set_variable(name, value)
    if name == b"TZ":
        time.tzset()


def exit_code_of(code: object) -> int:
    if code is None or isinstance(code, int):
        return (code or 0) & 0xFF
    print(code, file=sys.stderr)
    return 1


def _flush_streams() -> bool:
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
