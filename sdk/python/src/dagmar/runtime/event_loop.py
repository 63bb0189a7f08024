"""The event loop on which asynchronous steps run.

Connections and locks belong to the loop that first used them, so steps that share objects must also
share their loop. `asyncio` is imported only if a step needs it.
"""

from __future__ import annotations

from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any

from dagmar.runtime import cancellation

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop, Task


class _Owner:
    def __init__(self, *, is_shared: bool) -> None:
        self.is_shared = is_shared
        self.loop: AbstractEventLoop | None = None


#: A stack, because a step can start an inline run.
_OWNERS = [_Owner(is_shared=False)]


def begin_sharing(loop: AbstractEventLoop | None = None) -> None:
    """Makes all steps use one loop, until `end_sharing`."""
    owner = _Owner(is_shared=True)
    owner.loop = loop
    _OWNERS.append(owner)


def end_sharing() -> None:
    _close(_OWNERS.pop().loop)


def activate() -> AbstractEventLoop:
    """Makes the loop the one that `asyncio.get_event_loop` returns, without running it."""
    import asyncio

    owner = _OWNERS[-1]
    if owner.loop is None or owner.loop.is_closed():
        owner.loop = asyncio.new_event_loop()
    asyncio.set_event_loop(owner.loop)
    return owner.loop


def run(step: Coroutine[Any, Any, Any]) -> Any:
    """Like `asyncio.run`, except that a shared loop stays open and keeps its other tasks."""
    owner = _OWNERS[-1]
    loop = activate()
    task = loop.create_task(step)
    try:
        return loop.run_until_complete(task)
    finally:
        if not owner.is_shared or cancellation.is_requested():
            _close(loop)
        elif not task.done():
            # After `sys.exit` in another task, this step would continue during the next one.
            _cancel(loop, {task})


def _close(loop: AbstractEventLoop | None) -> None:
    if loop is None or loop.is_closed():
        return
    import asyncio

    try:
        _cancel(loop, asyncio.all_tasks(loop))
        loop.run_until_complete(loop.shutdown_asyncgens())
        loop.run_until_complete(loop.shutdown_default_executor())
    finally:
        asyncio.set_event_loop(None)
        loop.close()


def _cancel(loop: AbstractEventLoop, tasks: set[Task[Any]]) -> None:
    import asyncio

    for task in tasks:
        task.cancel()
    if tasks:
        loop.run_until_complete(asyncio.wait(tasks))
