"""What a dynamic function needs to know about its asyncio event loop.

asyncio has no public way to ask whether a loop is idle, so this module reads attributes of the
standard loop. Any other loop counts as busy, which is slower but gives the same results.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from dagmar.awaiting import unwinding

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

#: A coroutine that spins on `sleep(0)` never lets its loop become idle.
_TURNS_MAX = 200


def running() -> AbstractEventLoop | None:
    """The loop that runs in this thread. It does not import asyncio, which is slow."""
    get_loop = getattr(sys.modules.get("asyncio"), "_get_running_loop", None)
    return get_loop() if get_loop else None


def call_when_idle(loop: AbstractEventLoop, callback: Callable[[], None]) -> None:
    """Runs a callback once all coroutines are suspended. Any thread can call this."""

    def check(turns: int) -> None:
        if getattr(loop, "_ready", True) and turns < _TURNS_MAX:
            loop.call_soon(check, turns + 1)
        else:
            callback()

    call_soon(loop, lambda: check(0))


def call_soon(loop: AbstractEventLoop, callback: Callable[[], None]) -> None:
    """Schedules a callback from any thread, unless the loop has been closed."""
    try:
        if loop is running():
            loop.call_soon(callback)
        else:
            loop.call_soon_threadsafe(callback)
    except RuntimeError:
        if not loop.is_closed():
            raise


def expects_events(loop: AbstractEventLoop) -> bool:
    """Whether a timer or a socket can wake an idle loop."""
    selector = getattr(loop, "_selector", None)
    # A loop always watches one socket of its own.
    return selector is None or len(selector.get_map() or ()) > 1 or bool(_timers(loop))


def seconds_to_next_timeout(loop: AbstractEventLoop) -> float:
    """The time until the first timer that does anything but end an `asyncio.sleep`."""
    end_sleep = getattr(sys.modules["asyncio.futures"], "_set_result_unless_cancelled", None)
    times: list[float] = [it.when() for it in _timers(loop) if it._callback is not end_sleep]
    return min(times, default=float("inf")) - loop.time()


def _timers(loop: AbstractEventLoop) -> list[Any]:
    return [timer for timer in list(getattr(loop, "_scheduled", ())) if not timer.cancelled()]


@contextmanager
def tasks_from_futures(loop: AbstractEventLoop) -> Iterator[None]:
    """Lets `create_task` and `TaskGroup` take the result of a call, which is not a coroutine."""
    factory = loop.get_task_factory()
    if not isinstance(factory, _TaskFactory):
        factory = _TaskFactory(factory)
        loop.set_task_factory(factory)
    # Outside of a run, several functions can use one loop at the same time.
    factory.users += 1
    try:
        yield
    finally:
        factory.users -= 1
        if factory.users == 0:
            loop.set_task_factory(factory.previous)


class _TaskFactory:
    def __init__(self, previous: Any) -> None:
        self.previous = previous
        self.users = 0

    def __call__(self, loop: AbstractEventLoop, work: Any, /, **options: Any) -> Any:
        import asyncio

        if asyncio.isfuture(work):
            task = self(loop, _await(work), **options)
            # A task that is cancelled before its first turn has not yet awaited the call.
            task.add_done_callback(lambda _: work.cancel() if task.cancelled() else None)
            return task
        with unwinding.passed_to_new_tasks():
            if self.previous is not None:
                return self.previous(loop, work, **options)
            return asyncio.Task(work, loop=loop, **options)


async def _await(awaitable: Awaitable[Any]) -> Any:
    return await awaitable
