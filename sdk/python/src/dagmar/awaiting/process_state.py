"""Warns if a dynamic function calls a task after it has changed its own process.

This compares values, so it does not matter how the change was made. But values do not tell a
setting from a cache, or from a variable that a library sets for itself. So only the changes that
`changed_globals` finds in the source are errors.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cached_property
from itertools import islice
from typing import Any, NamedTuple

from dagmar.authoring.changed_globals import Global, GlobalUses, Place, is_data, named_globals
from dagmar.authoring.tasks import TaskFunction
from dagmar.runtime import parameters, results

#: Every call compares this many parts of a global at most, because it may be a large table.
_PARTS_MAX = 256
_SCALARS = (int, float, str, bytes)
_ABSENT = object()

_Path = tuple[Any, ...]


class ProcessState:
    """The environment variables and the globals with which a function has started."""

    def __init__(self, function: Any) -> None:
        self._environment = dict(parameters.environment())
        self._reported_variables: set[str] = set()

        self._snapshots = {place: _Snapshot(it) for place, it in named_globals(function).items()}
        self._own_uses = GlobalUses(function, follows_tasks=False)
        #: By the `id` of their functions.
        self._tasks: dict[int, _CalledTask] = {}

    def check_environment(self, task: str, options: Mapping[str, Any]) -> None:
        current = dict(parameters.environment())
        if current == self._environment:
            return
        changed = {os.fsdecode(name) for name, _ in current.items() ^ self._environment.items()}
        changed.difference_update(self._reported_variables, options.get("env") or ())
        if changed:
            self._reported_variables |= changed
            results.warn(
                f"this function has changed {', '.join(sorted(changed))} in its environment, but"
                f" `{task}` runs in another process. If it needs that, use `.options(env=...)`"
            )

    def check_globals(self, task: TaskFunction[..., Any]) -> None:
        if id(task.function) not in self._tasks:
            self._own_uses.check_call(task)
            self._tasks[id(task.function)] = _CalledTask(task.function)

        called = self._tasks[id(task.function)]
        for place, variable in called.globals.items():
            snapshot = self._snapshots.get(place)
            changes = snapshot.changes() if snapshot else ()
            if not any(called.uses.depends_on(change) for change in changes):
                continue
            self._snapshots.pop(place, None)
            results.warn(
                f"`{task.name}` reads the global `{variable.name}`, which this function has"
                " changed. A task runs in another process, so pass the value as an argument"
            )


class _CalledTask:
    def __init__(self, function: Any) -> None:
        self._function = function
        self.globals = named_globals(function)

    @cached_property
    def uses(self) -> GlobalUses:
        """This parses the source, which is slow, and is needed only after a change."""
        return GlobalUses(self._function, follows_tasks=True)


class _Snapshot:
    """A global, with shallow copies of the containers in it."""

    def __init__(self, variable: Global) -> None:
        self._variable = variable
        self._value = variable.namespace.get(variable.name)
        self._containers: list[_Container] = []

        parts: list[tuple[_Path, Any]] = [((), self._value)]
        for path, value in parts:
            if not is_data(value):
                continue
            entries = _entries(value)
            if len(parts) + len(entries) <= _PARTS_MAX:
                self._containers.append(_Container(path, value, entries))
                parts += [((*path, key), part) for key, part in entries.items()]

    def changes(self) -> Iterator[Place]:
        namespace, name = self._variable
        if not _is_same(namespace.get(name), self._value):
            yield Place(id(namespace), (name,))
        for path, value, before in self._containers:
            now = _entries(value)
            for key in before.keys() | now.keys():
                if not _is_same(before.get(key, _ABSENT), now.get(key, _ABSENT)):
                    yield Place(id(self._value), (*path, key))


class _Container(NamedTuple):
    path: _Path
    value: Any
    entries: dict[Any, Any]


def _entries(value: Any) -> dict[Any, Any]:
    """Copies the first items or attributes. It runs no methods of the value, which may be lazy."""
    kind = type(value)
    if issubclass(kind, type):
        # Python adds entries to a class when it is first pickled or inspected.
        return {name: it for name, it in vars(value).copy().items() if not name.startswith("__")}
    if issubclass(kind, list):
        return dict(enumerate(islice(list.__iter__(value), _PARTS_MAX)))
    # An object may have no attributes, and another thread may resize a container.
    with suppress(AttributeError, RuntimeError):
        if issubclass(kind, set):
            return dict.fromkeys(islice(set.__iter__(value), _PARTS_MAX))
        entries = value if issubclass(kind, dict) else object.__getattribute__(value, "__dict__")
        return dict(islice(dict.items(entries), _PARTS_MAX))
    return {}


def _is_same(left: Any, right: Any) -> bool:
    # The `==` of other types may be slow, or return an array.
    return left is right or (type(left) is type(right) and type(left) in _SCALARS and left == right)
