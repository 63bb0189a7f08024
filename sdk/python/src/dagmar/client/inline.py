"""Executes the Python steps of a run in the calling process.

The engine starts a proxy for each step, which hands it over through a socket: `runtime/proxy.py`.
"""

from __future__ import annotations

import asyncio
import json
import os
import selectors
import signal
import socket
import subprocess
import sys
import tempfile
import traceback
from bdb import BdbQuit
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout, suppress
from typing import Any, TextIO

from dagmar.authoring.locations import LOCATION_KEY
from dagmar.awaiting.inline import SOURCES
from dagmar.client import binary
from dagmar.client.binary import Response, Target
from dagmar.errors import PipelineError
from dagmar.runtime import (
    calls,
    data,
    event_loop,
    exceptions,
    metrics,
    parameters,
    proxy,
    relaunch,
    runner,
)

#: The keys of a Python step that need a process of its own.
_PROCESS_KEYS = (
    *("cache", "trace", "reuse", "concurrency", "timeout"),
    *("container", "mounts", "python", "requires", "resources"),
)
#: The keys of a pipeline that would count the time in a debugger.
_TIME_KEYS = ("time_limit", "deadline")


def adapt(section: Mapping[str, Any]) -> dict[str, Any]:
    """A pipeline or a section whose Python steps can be executed inline."""
    adapted = {key: value for key, value in section.items() if key not in _TIME_KEYS}
    adapted["steps"] = {name: _adapt_step(name, step) for name, step in section["steps"].items()}
    return adapted


def _adapt_step(name: str, step: Mapping[str, Any]) -> dict[str, Any]:
    if step.get("type") == "run":
        raise PipelineError(
            f"{step[LOCATION_KEY]}: `{name}` starts a deployed pipeline, which needs a coordinator;"
            " replace `inline=True` with `on=CLUSTER`, or call the pipeline to add its steps"
        )
    if step.get("command_type") == "python":
        if step.get("nodes", 1) != 1:
            raise PipelineError(
                f"{step[LOCATION_KEY]}: `{name}` has `nodes`, so it needs several processes at"
                " once; remove `inline=True`, or set `nodes=1`"
            )
        kept = {key: value for key, value in step.items() if key not in _PROCESS_KEYS}
        return {**kept, "warm": False}
    if "command" in step or "until" in step:
        # The step may start a run of its own.
        return {**step, "env": {**step.get("env", {}), proxy.SOCKET_VARIABLE: ""}}
    bodies = {key: adapt(step[key]) for key in ("branch", "default") if key in step}
    if "branches" in step:
        bodies["branches"] = {key: adapt(body) for key, body in step["branches"].items()}
    return {**step, **bodies}


def execute(
    target: Target, args: Sequence[str], stdin: str, functions: Mapping[str, Callable[..., Any]]
) -> Response:
    """Runs a command that starts a run, and executes its Python steps until it ends."""
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="dagmar-"))
        listener = stack.enter_context(socket.socket(socket.AF_UNIX))
        with proxy.address(directory) as address:
            listener.bind(address)
        listener.listen()
        stdout = stack.enter_context(binary.temporary_file())
        engine = subprocess.Popen(
            target.command([*args, "--output", "json", binary.OUTLINE_FLAG, "--quiet"]),
            stdin=stack.enter_context(binary.temporary_file(stdin)),
            stdout=stdout,
            stderr=subprocess.PIPE,
            cwd=target.directory,
            env={**binary.environment(), proxy.SOCKET_VARIABLE: directory},
            # Ctrl-C at the prompt of a debugger must not reach the engine.
            start_new_session=True,
        )
        executor = _Executor(engine, functions, listener)
        SOURCES.append(executor)
        stack.callback(SOURCES.pop)
        event_loop.begin_sharing()
        stack.callback(_unload)
        with engine:
            executor.serve()
        if executor.interruption is not None:
            raise executor.interruption
        stdout.seek(0)
        response = Response.parse(engine.returncode, stdout.read())
        return Response(response.code, response.body, executor.exceptions)


def _unload() -> None:
    """The instances of class tasks and their event loop last for one run."""
    with ExitStack() as restore:
        _leave_event_loop(restore)
        calls.unload()
        event_loop.end_sharing()


class _Executor:
    """Executes the steps of one run, one at a time."""

    def __init__(
        self,
        engine: subprocess.Popen[bytes],
        functions: Mapping[str, Callable[..., Any]],
        listener: socket.socket,
    ) -> None:
        self._engine, self._functions = engine, functions
        self._listener = listener
        #: The connections of the steps that were interrupted.
        self._unanswered = ExitStack()
        self._streams = _Tee(sys.stdout), _Tee(sys.stderr)
        #: What the latest attempt of each failed step has raised.
        self.exceptions: dict[str, BaseException] = {}
        #: Why the run is being cancelled. It is raised once the run has ended.
        self.interruption: BaseException | None = None

    def serve(self) -> None:
        """Returns when the engine has ended."""
        assert self._engine.stderr is not None
        with selectors.DefaultSelector() as selector, self._unanswered:
            selector.register(self._listener, selectors.EVENT_READ)
            selector.register(self._engine.stderr, selectors.EVENT_READ)
            while True:
                try:
                    ready = [key.fileobj for key, _ in selector.select()]
                    if self._listener in ready:
                        self.execute_next()
                    elif message := os.read(self._engine.stderr.fileno(), 1 << 16):
                        sys.stderr.write(message.decode(errors="replace"))
                    else:
                        return
                except BaseException as error:
                    # Steps that clean up still run. A second signal makes the engine kill them.
                    self.interruption = self.interruption or error
                    self._engine.send_signal(signal.SIGINT)

    def fileno(self) -> int:
        return self._listener.fileno()

    def execute_next(self) -> None:
        """Executes one step. A dynamic function also calls this, while it waits."""
        connection, _ = self._listener.accept()
        try:
            code = self._handle(connection)
        except BaseException:
            # An exit code could reach the engine before the cancellation, and start a retry.
            self._unanswered.enter_context(connection)
            raise
        with connection, suppress(OSError):
            connection.sendall(bytes([code]))

    def _handle(self, connection: socket.socket) -> int:
        connection.settimeout(None)
        _, descriptors, _, _ = socket.recv_fds(connection, 1, len(self._streams))
        with ExitStack() as stack:
            for index, descriptor in enumerate(descriptors):
                stack.enter_context(self._streams[index].copying_to(descriptor))
            with connection.makefile("rb") as reader:
                line = reader.readline()
            if not line.endswith(b"\n"):
                # The engine has stopped the proxy.
                return 1
            request = json.loads(line)
            stack.enter_context(redirect_stdout(self._streams[0]))
            stack.enter_context(redirect_stderr(self._streams[1]))
            stack.enter_context(_step_process(request["environment"], request["directory"]))
            return self._run_step(*request["arguments"])

    def _run_step(self, mode: str, command: str, _aliases: str, *declarations: str) -> int:
        step, function = os.environ["DAGMAR_STEP"], self._functions.get(command)
        self.exceptions.pop(step, None)
        sys.argv = [relaunch.PROGRAM]
        error = runner.run_inline(function, mode, command, list(declarations))
        if error is None:
            return 0
        if isinstance(error, SystemExit) and not _is_from_debugger(error):
            return _exit_code(error)
        if isinstance(error, (runner.StepError, data.FetchError)):
            print(f"dagmar: {error}", file=sys.stderr)
            return 1
        # Ctrl-C, `quit` in a debugger and `pytest.fail` are not failures to retry or handle.
        if isinstance(error, BdbQuit) or not isinstance(error, Exception):
            raise error
        self.exceptions[step] = error
        log, summary = self._streams[1], traceback.format_exception_only(type(error), error)[0]
        log.copy("".join(traceback.format_exception(type(error), error, error.__traceback__)))
        log.copy(exceptions.summary(error))
        exceptions.report(error)
        log.original.write(f"dagmar: `{step}` raised {summary}")
        return 1


def _is_from_debugger(exit: SystemExit) -> bool:
    """Since Python 3.14, `quit` after `breakpoint()` exits instead of raising `BdbQuit`."""
    frames = [frame for frame, _ in traceback.walk_tb(exit.__traceback__)]
    return bool(frames) and frames[-1].f_globals.get("__name__") == "pdb"


def _exit_code(exit: SystemExit) -> int:
    """What the interpreter does with `sys.exit`."""
    if exit.code is None or isinstance(exit.code, int):
        return (exit.code or 0) & 0xFF
    print(exit.code, file=sys.stderr)
    return 1


@contextmanager
def _step_process(environment: Mapping[str, str], directory: str) -> Iterator[None]:
    """Makes this process look like that of a step, and restores it afterwards."""
    # A dynamic function that waits for this step may have logged metrics of its own.
    metrics.flush()
    with ExitStack() as restore:
        restore.callback(_set_environment, dict(os.environ))
        restore.callback(os.chdir, os.getcwd())
        restore.callback(setattr, sys, "argv", sys.argv)
        restore.callback(sys.path.__setitem__, slice(None), list(sys.path))
        _leave_event_loop(restore)
        _set_environment(environment)
        os.chdir(directory)
        restore.callback(metrics.flush)
        yield


def _leave_event_loop(restore: ExitStack) -> None:
    """A task may start an event loop, and a notebook is already inside of one."""
    if (loop := asyncio._get_running_loop()) is None:
        return
    # Since Python 3.14, a thread has one current task, whatever its loop.
    if (task := asyncio.current_task(loop)) is not None:
        asyncio._leave_task(loop, task)
        restore.callback(asyncio._enter_task, loop, task)
    asyncio._set_running_loop(None)
    restore.callback(asyncio._set_running_loop, loop)


def _set_environment(environment: Mapping[str, str]) -> None:
    parameters.reset()
    for name in os.environ.keys() - environment.keys():
        del os.environ[name]
    for name, value in environment.items():
        if os.environ.get(name) != value:
            parameters.set_variable(os.fsencode(name), os.fsencode(value))


class _Tee:
    """A standard stream that also writes to the log of the running step.

    One instance serves all steps, because a logging handler keeps the stream that it first saw.
    """

    def __init__(self, original: TextIO) -> None:
        self.original = original
        self._log: int | None = None

    @contextmanager
    def copying_to(self, descriptor: int) -> Iterator[None]:
        os.set_inheritable(descriptor, False)
        outer = self._log
        self._log = descriptor
        try:
            yield
        finally:
            self._log = outer
            os.close(descriptor)

    def copy(self, text: str) -> None:
        remaining = text.encode(errors="backslashreplace")
        # The log is closed if the run was cancelled from elsewhere.
        with suppress(OSError):
            while remaining and (log := self._log) is not None:
                remaining = remaining[os.write(log, remaining) :]

    def write(self, text: str) -> int:
        written = self.original.write(text)
        self.copy(text)
        return written

    def writelines(self, lines: Sequence[str]) -> None:
        self.write("".join(lines))

    def __getattr__(self, name: str) -> Any:
        return getattr(self.original, name)
