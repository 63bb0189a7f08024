"""Hands the items of a generator to the maps with `stream`, as they are yielded.

The step still returns its whole list, for the cache, for retries and for other steps. Only the JSON
of each item is kept for that, in which files and large objects are references.
"""

from __future__ import annotations

import os
from typing import Any

from dagmar.errors import StepError
from dagmar.runtime import attempt, results, step_values
from dagmar.runtime.step_channel import StepChannel
from dagmar.runtime.yields import SEPARATOR, EncodedItems

#: The limit of any value (`VALUES_BYTES_MAX` in `common/types/src/limits.rs`).
_LIST_BYTES_MAX = 64 << 20
#: The kind of path for which a text stands, by the declared type of the list.
_PATH_KINDS = {"files": "file", "dirs": "dir"}


class ItemStream(EncodedItems):
    """Has the worker store each item at once, and waits while the consumers are behind."""

    def __init__(self, function: Any, target: str, returns: results.Returns) -> None:
        super().__init__(function, target, returns)
        self._declared_path_kind = _PATH_KINDS.get(attempt.added_work())
        self._bytes = 0
        self._channel = StepChannel()

    def __exit__(self, *_: object) -> None:
        self._channel.close()

    def _pause(self) -> None:
        if not self._channel.may_yield():
            self._channel.wait_for_consumers()

    async def _pause_async(self) -> None:
        import asyncio

        if self._channel.may_yield():
            return
        try:
            # The generator's other tasks continue, such as those that keep a connection alive.
            await asyncio.to_thread(self._channel.wait_for_consumers)
        except BaseException:
            # The event loop cannot close until that thread has ended.
            self._channel.close()
            raise

    def _records(self) -> list[str]:
        self._channel.end_items()
        # The generator has done its work, so a wait for the coordinator is not its own time.
        self._channel.set_waiting(True)
        self._channel.drain()
        self._channel.set_waiting(False)
        self._channel.flush()
        return super()._records()

    def _keep(self, text: str, label: str) -> None:
        # The generator may reuse or delete the files of an item as soon as it continues.
        stored = step_values.store_data(text, label)
        step_values.remove_copies(text)
        super()._keep(stored, label)

        self._bytes += len(stored) + len(SEPARATOR)
        if self._bytes > _LIST_BYTES_MAX:
            raise StepError(
                f"the first {len(self._texts)} items of `{self._target}` exceed the limit of"
                f" {_LIST_BYTES_MAX >> 20} MiB for a list; yield large items as files"
            )
        self._channel.add_item(step_values.shorten(stored, label))
        self._channel.flush()

    def _path_kind(self, text: str) -> str | None:
        if self._declared_path_kind is not None:
            return self._declared_path_kind
        # Without a declared type, a step with converted values passes on an input by its path.
        passes_paths = attempt.conversion == attempt.ALL and self._kind != "list"
        if passes_paths and text in attempt.current().inputs:
            return "dir" if os.path.isdir(text) else "file"
        return None
