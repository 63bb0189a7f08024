"""One of the attempts that a process runs at the same time, and how it is cancelled."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Generator
from concurrent.futures import Future
from types import coroutine
from typing import Any

from dagmar.errors import Cancelled


class ItemCancelled(Cancelled, asyncio.CancelledError):
    """Libraries clean up after `CancelledError`, whereas steps are told to catch `Cancelled`."""


class Item:
    def __init__(self, variables: dict[bytes, bytes]) -> None:
        #: The number of its lease, by which the supervisor knows it.
        self.fence = int(variables[b"DAGMAR_FENCE"])
        #: What its code sees as `os.environ`.
        self.variables = variables
        #: The value of each `ItemLocal`.
        self.locals: dict[object, Any] = {}
        #: The unfinished work that it has handed to thread pools.
        self.thread_jobs: set[Future[Any]] = set()
        #: Why it was stopped. It then fails, even if its function returns.
        self.stop_reason: BaseException | None = None
        #: Where it was waiting when it timed out.
        self.timeout_stack = ""
        self.has_ended = False
        #: Set while its function runs.
        self._task: asyncio.Task[Any] | None = None

    def stop(self, reason: BaseException) -> None:
        # A second request must not interrupt the cleanup.
        if self.stop_reason is not None:
            return
        self.stop_reason = reason
        if self._task is not None:
            self._task.cancel()

    async def call(self, function: Callable[[], Awaitable[list[str]]]) -> list[str]:
        """Awaits the function. If the item is stopped, this raises the reason."""
        if self.stop_reason is None:
            self._task = asyncio.current_task()
            try:
                records = await self._deliver_stop(function())
                if self.stop_reason is None:
                    return records
            except asyncio.CancelledError:
                if self.stop_reason is None:
                    raise
            finally:
                self._task = None
        raise self.stop_reason

    async def join_threads(self) -> None:
        """Waits for its work in thread pools, which a cancellation cannot interrupt."""
        # Other threads remove jobs from the set, so each round takes a copy.
        while jobs := [job for job in self.thread_jobs.copy() if not job.done()]:
            await asyncio.gather(*map(asyncio.wrap_future, jobs), return_exceptions=True)

    @coroutine
    def _deliver_stop(self, awaitable: Awaitable[list[str]]) -> Generator[Any, Any, list[str]]:
        """Awaits the function, and turns the cancellation of its task into `ItemCancelled`."""
        steps = awaitable.__await__()
        error: BaseException | None = None
        is_delivered = False
        while True:
            try:
                awaited = steps.send(None) if error is None else steps.throw(error)
            except StopIteration as stop:
                records: list[str] = stop.value
                return records

            error = None
            try:
                yield awaited
            except BaseException as thrown:
                error = thrown
                if self.stop_reason is not None and not is_delivered:
                    error = ItemCancelled()
                    is_delivered = True
