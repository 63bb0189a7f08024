"""Hands the items of a generator to the maps with `stream`, as they are yielded (decision 0159).

The step still returns its whole list, for the cache, for retries and for other steps. Only the JSON
of each item is kept for that, in which files and large objects are references.
"""

from __future__ import annotations

import os
from collections.abc import Generator, Iterator
from contextlib import closing, suppress
from typing import Any

from dagmar.errors import StepError
from dagmar.runtime import attempt, coercion, data, outputs, results, step_values
from dagmar.runtime.step_channel import StepChannel
from dagmar.runtime.values import PATH_KEY

#: The limit of any value (`VALUES_BYTES_MAX` in `common/src/limits.rs`).
_LIST_BYTES_MAX = 64 << 20
_SEPARATOR = ", "
#: The kind of path for which a text stands, by the declared type of the list.
_PATH_KINDS = {"files": "file", "dirs": "dir"}


class ItemStream:
    """The list that a step returns under `name`, as an output of this `kind`."""

    def __init__(self, function: Any, target: str, name: str, kind: str) -> None:
        self.name = name
        self._function = function
        self._target = target
        self._kind = kind
        self._path_kind = _PATH_KINDS.get(attempt.added_work())
        self._texts: list[str] = []
        self._bytes = 0
        #: The size of each file or directory at its `yield`; None if several items have its path.
        self._sizes: dict[str, int | None] = {}
        self._channel = StepChannel()

    def __enter__(self) -> ItemStream:
        return self

    def __exit__(self, *_: object) -> None:
        self._channel.close()

    def send_all(self, items: Generator[Any, Any, Any]) -> None:
        # The generator's `finally` blocks must also run if the step is cancelled while it waits.
        with closing(items):
            for item in items:
                self._send(item)
                if not self._channel.may_yield():
                    self._channel.wait_for_consumers()

    async def send_async(self, item: Any) -> None:
        import asyncio

        self._send(item)
        if self._channel.may_yield():
            return
        try:
            # The generator's other tasks continue, such as those that keep a connection alive.
            await asyncio.to_thread(self._channel.wait_for_consumers)
        except BaseException:
            # The event loop cannot close until that thread has ended.
            self._channel.close()
            raise

    def finish(self) -> str:
        """Ends the stream, and returns the record of the whole list."""
        self._refuse_incomplete_files()
        self._channel.end_items()
        # The generator has done its work, so a wait for the coordinator is not its own time.
        self._channel.set_waiting(True)
        self._channel.drain()
        self._channel.set_waiting(False)
        self._channel.flush()
        return outputs.record_of_text("return", self.name, f"[{_SEPARATOR.join(self._texts)}]")

    def _send(self, item: Any) -> None:
        label = f"{self.name}[{len(self._texts)}]"
        try:
            encoded = self._encode(item, label)
            unstored = step_values.to_text(encoded)
        except ValueError as error:
            message = f"`{self._target}` yielded a value that cannot be stored: {error}"
            raise StepError(message) from None

        if PATH_KEY in unstored:
            for path in set(_paths_in(encoded)):
                self._sizes[path] = None if path in self._sizes else _size_of(path)

        # The generator may reuse or delete the files of an item as soon as it continues.
        text = step_values.store_data(unstored, label)
        step_values.remove_copies(unstored)
        self._keep(text)
        self._channel.add_item(step_values.shorten(text, label))
        self._channel.flush()

    def _refuse_incomplete_files(self) -> None:
        """Without `stream`, files are stored only now, with what was written after the `yield`."""
        for path, size in self._sizes.items():
            if size is not None and _size_of(path) > size:
                raise StepError(
                    f"{path} has grown after `{self._target}` yielded it, so the stream got only a"
                    " part of it; finish and close it before the `yield`, or remove `stream`"
                )

    def _encode(self, item: Any, label: str) -> Any:
        """Encodes an item as it would be encoded in a list that the step has returned."""
        items = [item]
        if attempt.conversion != attempt.ALL:
            items = coercion.with_data_paths(items, self._function)
        if self._kind == "list" and attempt.conversion != attempt.ALL:
            return data.encoder().encode(items[0], label)
        (encoded,) = results.encode(self.name, self._kind, items)
        return self._with_markers(encoded)

    def _with_markers(self, encoded: Any) -> Any:
        """Marks the paths that the worker would recognize in a returned list."""
        if type(encoded) is list:
            return [self._with_markers(part) for part in encoded]
        if type(encoded) is not str or not encoded:
            return encoded
        if self._path_kind is not None:
            return data.encoder().encode_path(os.path.abspath(encoded), self._path_kind)
        # Without a declared type, a step with converted values passes on an input by its path.
        if (
            attempt.conversion == attempt.ALL
            and self._kind != "list"
            and encoded in attempt.current().inputs
        ):
            return data.encoder().encode_path(encoded, "dir" if os.path.isdir(encoded) else "file")
        return encoded

    def _keep(self, text: str) -> None:
        self._texts.append(text)
        self._bytes += len(text) + len(_SEPARATOR)
        if self._bytes > _LIST_BYTES_MAX:
            raise StepError(
                f"the first {len(self._texts)} items of `{self._target}` exceed the limit of"
                f" {_LIST_BYTES_MAX >> 20} MiB for a list; yield large items as files"
            )


def _paths_in(encoded: Any) -> Iterator[str]:
    """Where the generator has the files and directories of an encoded item."""
    if type(encoded) is dict and PATH_KEY in encoded:
        # A path with an origin is a copy that the encoder has made.
        yield encoded["origin"]["path"] if "origin" in encoded else encoded[PATH_KEY]
    elif type(encoded) in (dict, list):
        for part in encoded.values() if type(encoded) is dict else encoded:
            yield from _paths_in(part)


def _size_of(path: str) -> int:
    """The bytes in a file, or in all files of a directory. What has been deleted counts as 0."""
    files = [] if os.path.isdir(path) else [path]
    for parent, directories, names in os.walk(path):
        # Dagmar's own directory is never stored, and grows during every local run.
        directories[:] = [name for name in directories if name != ".dagmar"]
        files += [os.path.join(parent, name) for name in names]

    size = 0
    for file in files:
        with suppress(OSError):
            size += os.path.getsize(file)
    return size
