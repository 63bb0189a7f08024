"""Waiting in an inline run, where one process executes all Python steps.

A function that waits would block the steps that it waits for, so it executes them in the meantime.
"""

from __future__ import annotations

import select
import socket
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from contextvars import Context
from typing import TYPE_CHECKING, Protocol

from dagmar.authoring.context import BUILDER
from dagmar.awaiting.call_table import Call
from dagmar.awaiting.dispatcher import Dispatcher

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop


class StepSource(Protocol):
    def fileno(self) -> int:
        """A descriptor that is readable while a step waits to be executed."""

    def execute_next(self) -> None: ...


#: Those of the inline runs in this process. A step of one can start another.
SOURCES: list[StepSource] = []


class InlineDispatcher(Dispatcher):
    # The run has one CPU, and a step that this function executes may itself wait for calls.
    _resumes = False

    def __init__(self, function_thread: threading.Thread) -> None:
        self._source = SOURCES[-1]
        super().__init__(function_thread)

    def fetching(self) -> AbstractContextManager[object]:
        # Another thread may be executing a step, which replaces the environment of the process.
        return self._lock

    def watch(
        self, calls: list[Call], wake: Callable[[], None], loop: AbstractEventLoop | None
    ) -> None:
        super().watch(calls, wake, loop)
        if loop is not None:
            loop.add_reader(self._source.fileno(), self._execute_step)

    def poll(self) -> None:
        self._execute_step()

    def block(self, calls: list[Call]) -> None:
        reader, writer = socket.socketpair()

        def wake() -> None:
            with suppress(OSError):
                writer.send(b"\0")

        with reader, writer:
            self.watch(calls, wake, None)
            descriptors = [reader.fileno(), self._source.fileno()]
            while reader.fileno() not in select.select(descriptors, [], [])[0]:
                self._execute_step()
        self.check()

    def _execute_step(self) -> None:
        with self._lock:
            # Another thread may have taken the step.
            if self.error is not None or not select.select([self._source], [], [], 0)[0]:
                return
            try:
                Context().run(self._execute_outside_of_function)
            except KeyboardInterrupt:
                # The function gets it as in a plain call, and can still clean up with calls.
                with self.changing() as table:
                    for call in reversed(table.unfinished()):
                        table.cancel(call)
                raise
            except BaseException as interruption:
                self.fail(interruption)

    def _execute_outside_of_function(self) -> None:
        with BUILDER.using(None):
            self._source.execute_next()
