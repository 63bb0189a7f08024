"""Warns if a dynamic function calls a task after it has changed its own process.

This compares values, so it does not matter how the change was made. But values do not tell a
setting from a cache, or from a variable that a library sets for itself. So only the changes that
`changed_globals` finds in the source are errors.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from itertools import islice
from typing import Any

from dagmar.authoring.tasks import TaskFunction
from dagmar.awaiting.changed_globals import GlobalRead, GlobalUses, Place, is_data
from dagmar.runtime import parameters, results

#: Every call compares this many parts of a global at most, because it may be a large table.
_PARTS_MAX = 256
_SCALARS = (int, float, str, bytes)


class ProcessState:
    """The environment variables and the globals with which a function has started."""

    def __init__(self, function: Any) -> None:
        self._environment = dict(parameters.environment())
        self._reported_variables: set[str] = set()

        reads = GlobalUses(function, follows_tasks=True).reads
        self._globals = {place: _parts_read(read) for place, read in reads.items()}
        self._own_uses = GlobalUses(function, follows_tasks=False)
        #: By the `id` of a task's function, which its module keeps alive.
        self._task_inputs: dict[int, dict[Place, GlobalRead]] = {}

    def check_environment(self, task: str, options: Mapping[str, Any]) -> None:
        current = parameters.environment()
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
        if id(task.function) not in self._task_inputs:
            # Within an ordinary task, other tasks are plain functions.
            uses = GlobalUses(task.function, follows_tasks=True)
            self._own_uses.check_call(task.name, uses)
            self._task_inputs[id(task.function)] = uses.inputs()

        for place, read in self._task_inputs[id(task.function)].items():
            original = self._globals.get(place)
            if original is None or _are_same(original, _parts_read(read)):
                continue
            self._globals.pop(place, None)
            results.warn(
                f"`{task.name}` reads the global `{read.name}`, which this function has changed."
                " A task runs in another process and does not see that, so pass it as an argument"
            )


def _parts_read(read: GlobalRead) -> list[Any]:
    """The keys and the leaves of the value, from the outside in."""
    value = read.namespace.get(read.name)
    for key in read.path:
        entries = _entries(value)
        if entries is None or key not in entries:
            break
        value = entries[key]

    parts: list[Any] = []
    found = [value]
    for value in found:
        room = _PARTS_MAX - len(found)
        if type(value) in (list, tuple, set):
            parts.append(len(value))
            found += islice(value, room)
        elif (entries := _entries(value)) is not None:
            parts += [len(entries), *islice(entries, room)]
            found += islice(entries.values(), room)
        else:
            parts.append(value)
    return parts


def _entries(value: Any) -> Mapping[Any, Any] | None:
    """The items of a dictionary, or the attributes of an object that holds the project's data."""
    kind = type(value)
    if kind in _SCALARS or not is_data(value):
        return None
    if issubclass(kind, type):
        # Python adds entries to a class when it is first pickled or inspected.
        return {name: it for name, it in vars(value).copy().items() if not name.startswith("__")}
    try:
        # `vars` would evaluate a lazy proxy.
        entries: Mapping[Any, Any] = (
            value if issubclass(kind, dict) else object.__getattribute__(value, "__dict__")
        )
    except AttributeError:
        return None
    return entries


def _are_same(first: list[Any], second: list[Any]) -> bool:
    # The `==` of other types may be slow, or return an array.
    return len(first) == len(second) and all(
        left is right or (type(left) is type(right) and type(left) in _SCALARS and left == right)
        for left, right in zip(first, second)
    )
