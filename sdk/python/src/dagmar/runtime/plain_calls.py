"""Tells apart the calls of tasks outside of a run, which must not share a checkpoint."""

from __future__ import annotations

import itertools
import os
from contextvars import ContextVar

_NUMBERS = itertools.count()
#: It stays set after a call, because the body of an async task runs only then.
_LATEST: ContextVar[PlainCall | None] = ContextVar("dagmar_plain_call", default=None)


class PlainCall:
    """Surrounds the call of a task. As in a step, a task that it calls is a part of it."""

    _name = ""
    _is_running = False

    @staticmethod
    def current_name() -> str:
        latest = _LATEST.get()
        return latest._name if latest else "program"

    @staticmethod
    def has_happened() -> bool:
        return _LATEST.get() is not None

    def __enter__(self) -> None:
        latest = _LATEST.get()
        if latest is None or not latest._is_running:
            self._name = f"{os.getpid()}-{next(_NUMBERS)}"
            self._is_running = True
            _LATEST.set(self)

    def __exit__(self, *_: object) -> None:
        self._is_running = False
