"""Warns if a dynamic function calls a task after it has changed its own process.

This compares values, so it does not matter how the change was made. But values do not tell a
setting from a cache, or from a variable that a library sets for itself. So only the changes that
`changed_globals` finds in the source are errors.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from dagmar.authoring.changed_globals import GlobalUses
from dagmar.authoring.tasks import TaskFunction
from dagmar.runtime import global_values, parameters, results


class ProcessState:
    """The environment variables and the globals with which a function has started."""

    def __init__(self, function: Any) -> None:
        self._environment = dict(parameters.environment())
        self._reported_variables: set[str] = set()

        #: By the `id` of their owner and their key. The place keeps that `id` in use.
        self._initial_values = {
            (id(place[0]), place[1]): (place, global_values.read(place))
            for place in global_values.find(function).values()
        }
        self._own_uses = GlobalUses(function, follows_tasks=False)
        #: Each function that was called, with what it names, by its `id`.
        self._tasks: dict[int, tuple[Any, dict[str, global_values.Place]]] = {}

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
            self._tasks[id(task.function)] = task.function, global_values.find(task.function)

        _, places = self._tasks[id(task.function)]
        for name, (owner, key) in places.items():
            initial = self._initial_values.get((id(owner), key))
            if initial is not None and _has_changed(*initial):
                self._initial_values.pop((id(owner), key), None)
                results.warn(
                    f"`{task.name}` reads the global `{name}`, which this function has changed."
                    " A task runs in another process, so pass the value as an argument"
                )


def _has_changed(place: global_values.Place, before: Any) -> bool:
    now = global_values.read(place)
    if now is before or not global_values.is_plain(now):
        return False
    return global_values.as_text(now) != global_values.as_text(before)
