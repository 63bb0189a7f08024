"""The part of a future that needs asyncio, which a function without `async` need not import."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from dagmar.awaiting import loops


class Signal(asyncio.Future):  # type: ignore[type-arg]
    """Suspends coroutines until calls have ended. Cancelling one of them cancels the calls."""

    def __init__(self, loop: asyncio.AbstractEventLoop, cancel_calls: Callable[[], bool]) -> None:
        super().__init__(loop=loop)
        self._cancel_calls = cancel_calls

    def cancel(self, msg: Any = None) -> bool:
        is_cancelled = super().cancel(msg)
        if is_cancelled:
            self._cancel_calls()
        return is_cancelled

    def wake(self) -> None:
        if self.get_loop() is not loops.running():
            loops.call_soon(self.get_loop(), self.wake)
        elif not self.done():
            self.set_result(None)
