"""The event loop of a shared process, which knows the item that each callback belongs to."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from typing import Any

from dagmar.errors import StepError
from dagmar.runtime.concurrency.connection import Connection
from dagmar.runtime.item_local import current_item

_CHANGED_DIRECTORY = (
    "with `concurrency`, all items share a working directory, so none may change it; use absolute"
    " paths, or pass `cwd=` to a subprocess"
)


class SharedLoop(asyncio.SelectorEventLoop):
    def __init__(self, connection: Connection) -> None:
        super().__init__()
        self._connection = connection

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Any = None
    ) -> asyncio.Handle:
        """Asyncio resumes every task through this method, also those that an item has created."""
        return super().call_soon(self._run_callback, callback, args, context=context)

    def _run_callback(self, callback: Callable[..., object], args: tuple[Any, ...]) -> None:
        item = current_item()
        if item is None:
            callback(*args)
            return

        directory = os.getcwdb()
        self._connection.set_item_on_loop(item.fence)
        try:
            callback(*args)
        except (SystemExit, KeyboardInterrupt) as error:
            # Asyncio lets these escape from any task, which would end the other items too.
            item.stop(error)
        finally:
            self._connection.set_item_on_loop(None)
            if not _is_working_directory(directory):
                os.chdir(directory)
                item.stop(StepError(_CHANGED_DIRECTORY))


def _is_working_directory(directory: bytes) -> bool:
    try:
        return os.getcwdb() == directory
    except FileNotFoundError:
        return False
