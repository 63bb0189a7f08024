"""State that belongs to one attempt, although a process with `concurrency` runs many at once."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import TYPE_CHECKING, Generic, TypeVar

if TYPE_CHECKING:
    from dagmar.runtime.concurrency.item import Item

T = TypeVar("T")

#: Always None without `concurrency`. An asyncio task inherits it from the code that creates it.
CURRENT: ContextVar[Item | None] = ContextVar("dagmar_item", default=None)

#: Whether this process has `concurrency`, and has started to run items.
is_shared_process = False

OUTSIDE_ITEM_ADVICE = (
    "with `concurrency`, this thread or task belongs to no running item; call it from the"
    " function itself, or through `asyncio.to_thread`"
)


def current_item() -> Item | None:
    """A background task that outlives its item belongs to the process from then on."""
    item = CURRENT.get()
    return None if item is None or item.has_ended else item


def is_outside_item() -> bool:
    return is_shared_process and current_item() is None


class ItemLocal(Generic[T]):
    """Like `threading.local`: one value for each item, and one for the code outside of them."""

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        self._of_process = create()

    def get(self) -> T:
        if (item := current_item()) is None:
            return self._of_process
        if self not in item.locals:
            item.locals.setdefault(self, self._create())
        value: T = item.locals[self]
        return value
