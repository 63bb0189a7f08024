"""Runs the generator of a step. Each item counts as it is at its `yield`.

A stream cannot see what happens to an item later, so no other step does either.
"""

from __future__ import annotations

import json
import os
from collections.abc import AsyncIterator, Generator, Iterator
from contextlib import closing, suppress
from typing import Any

from dagmar.authoring import locations
from dagmar.errors import StepError
from dagmar.runtime import attempt, coercion, data, objects, outputs, results, staging, step_values
from dagmar.runtime.relaunch import check_others
from dagmar.runtime.values import PATH_KEY, Link

SEPARATOR = ", "


def collector_for(function: Any, target: str, returns: results.Returns) -> Collector:
    """The collector for a generator that feeds no stream."""
    if not returns or results.is_ignored():
        return Collector(function, target, [])
    attempt.current().snapshots = staging.Snapshots()
    if encodes_each_item(returns):
        return EncodedItems(function, target, returns)
    return CopiedItems(function, target, returns)


def encodes_each_item(returns: results.Returns) -> bool:
    """Whether the result is stored as a list over which a map can iterate."""
    if len(returns) != 1:
        return False
    ((_, kind),) = returns
    if kind == "value":
        return attempt.conversion == attempt.ALL
    return kind in ("list", "json", *results.PATH_KINDS)


class Collector:
    """Runs a generator to its end, and returns the records of its outputs. This one has none."""

    def __init__(self, function: Any, target: str, returns: results.Returns) -> None:
        self._function = function
        self._target = target
        self._returns = returns
        #: The size of each file or directory at its `yield`; None if several items have its path.
        self._sizes: dict[str, int | None] = {}

    def __enter__(self) -> Collector:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def collect(self, generator: Generator[Any, Any, Any]) -> list[str]:
        # The generator's `finally` blocks must also run if the step is cancelled while it waits.
        with closing(generator):
            for item in generator:
                if error := self._try_add(item):
                    raise error
                self._pause()
        return self._finish()

    async def collect_async(self, generator: AsyncIterator[Any]) -> list[str]:
        """Outside of a `@pipeline`, an event can have the return values in place of the list."""
        names = [name for name, _ in self._returns]
        reads_events = bool(names) and attempt.conversion != attempt.NONE
        events = []
        error = None
        async for item in generator:
            if _is_event(item):
                _emit(item)
                if reads_events and all(name in item for name in names):
                    events.append(item)
            # An item that cannot be stored does not matter if an event replaces the list.
            error = error or self._try_add(item)
            if error and not reads_events:
                raise error
            await self._pause_async()

        if reads_events and (event := _final_event(events, names)):
            found = tuple(event[name] for name in names)
            value = found[0] if len(names) == 1 and attempt.conversion != attempt.ALL else found
            return results.of_function(self._function, value, self._returns, self._target)
        if error:
            raise error
        return self._finish()

    def _try_add(self, item: Any) -> StepError | None:
        if attempt.conversion != attempt.ALL:
            (item,) = coercion.with_data_paths([item], self._function)
        try:
            self._add(item)
        except ValueError as error:
            return StepError(f"`{self._target}` yielded a value that cannot be stored: {error}")
        return None

    def _note_files(self, encoded: Any) -> None:
        for path in set(_paths_in(encoded)):
            self._sizes[path] = None if path in self._sizes else _size_of(path)

    def _finish(self) -> list[str]:
        # Not at each `yield`, where the others may be waiting for this process.
        check_others()
        for path, size in self._sizes.items():
            if size is not None and _size_of(path) > size:
                raise StepError(
                    f"{path} has grown after `{self._target}` yielded it, so only a part of it was"
                    " stored; finish and close it before the `yield`"
                )
        return self._records()

    def _add(self, item: Any) -> None:
        """Takes an item. Raises `ValueError` if it cannot be stored."""

    def _pause(self) -> None:
        """Waits until the generator may continue."""

    async def _pause_async(self) -> None:
        """Like `_pause`."""

    def _records(self) -> list[str]:
        return []


class CopiedItems(Collector):
    """For a list that is stored as one value: keeps a copy of each item until the end."""

    def __init__(self, function: Any, target: str, returns: results.Returns) -> None:
        super().__init__(function, target, returns)
        self._items: list[Any] = []

    def _add(self, item: Any) -> None:
        markers = []

        def copy_file(part: Any) -> Any:
            if not isinstance(part, Link) or not isinstance(part, os.PathLike):
                return None
            markers.append(data.encoder().encode(part, self._target))
            path_class: Any = type(part)
            return path_class(markers[-1][PATH_KEY])

        self._items.append(objects.copy(item, copy_file))
        self._note_files(markers)

    def _records(self) -> list[str]:
        return results.of_function(self._function, self._items, self._returns, self._target)


class EncodedItems(Collector):
    """For a list that a map can read: keeps the JSON of each item, with large parts in files."""

    def __init__(self, function: Any, target: str, returns: results.Returns) -> None:
        super().__init__(function, target, returns)
        ((self._name, self._kind),) = returns
        self._is_exact = self._kind == "list" and attempt.conversion != attempt.ALL
        self._texts: list[str] = []
        self._has_warned = False

    def _add(self, item: Any) -> None:
        label = f"{self._name}[{len(self._texts)}]"
        encoded = self._encode(item, label)
        text = step_values.to_text(encoded)
        if PATH_KEY in text:
            self._note_files(encoded)
        if self._is_exact and not self._has_warned:
            self._has_warned = results.warn_about_private_paths(self._name, [item], text)
        self._keep(text, label)

    def _keep(self, text: str, label: str) -> None:
        self._texts.append(text)

    def _records(self) -> list[str]:
        return [outputs.record_of_text("return", self._name, f"[{SEPARATOR.join(self._texts)}]")]

    def _encode(self, item: Any, label: str) -> Any:
        """Encodes an item as it would be encoded in a list that the step has returned."""
        if self._is_exact:
            return data.encoder().encode(item, label)
        (encoded,) = results.encode(self._name, self._kind, [item])
        return self._with_markers(encoded)

    def _with_markers(self, encoded: Any) -> Any:
        """Marks the paths that the worker would recognize in a returned list."""
        if type(encoded) is list:
            return [self._with_markers(part) for part in encoded]
        if type(encoded) is str and encoded and (kind := self._path_kind(encoded)):
            return data.encoder().encode_path(os.path.abspath(encoded), kind)
        return encoded

    def _path_kind(self, text: str) -> str | None:
        """Whether a text stands for a `file`, for a `dir`, or only for itself."""
        return self._kind if self._kind in results.PATH_KINDS else None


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


# Events


def _final_event(events: list[dict[str, Any]], names: list[str]) -> dict[str, Any] | None:
    """The last event, except that one of the stream's end type goes before later ones."""
    end_type = os.environ.get(locations.END_TYPE_VARIABLE)
    end_events = [event for event in events if event["type"] == (end_type or "done")]
    if end_type and not end_events:
        raise StepError(f"no event of type `{end_type}` has the return values: {', '.join(names)}")
    candidates = end_events or events
    return candidates[-1] if candidates else None


def _is_event(value: object) -> bool:
    return isinstance(value, dict) and "type" in value


def _emit(event: dict[str, Any]) -> None:
    """Writes an event to stdout, where `Pipeline.stream` picks it up."""
    fields = outputs.to_json("event", {name: _event_field(item) for name, item in event.items()})
    print(outputs.RECORD_SEPARATOR + json.dumps(fields), flush=True)


def _event_field(value: object) -> Any:
    try:
        return outputs.to_json("event", value)
    except ValueError:
        return f"object of type {type(value).__name__}"
