"""Tells apart the steps in the calls of a function, so that equal ones share no cached result.

The key of a call cannot do that: it changes with any item of a map, and any step of a pipeline.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

from dagmar.authoring.graph import EVALUATE_COMMAND, Step
from dagmar.awaiting import fingerprints
from dagmar.awaiting.arguments import CONTEXT_ARGUMENT, Constant

#: The argument of a call in which the engine expects the label of each task and child run.
OCCURRENCES_ARGUMENT = "_occurrences"
_LABEL_CHARS = 16


class StepLabels:
    """A label says what a step runs with which arguments, and how many equal steps came before."""

    def __init__(self) -> None:
        #: By the hash of a step, and that of an item of its map.
        self._counts: Counter[tuple[str, str]] = Counter()
        #: The hash of the step that returns each variable.
        self._producers: dict[str, str] = {}
        #: The hashes of the items in each variable that holds a constant list.
        self._items: dict[str, set[str]] = {}

    def of_call(self, steps: list[Step]) -> list[str]:
        labels: list[str] = []
        for step in steps:
            items = self._items.pop(step.keys.get("iterate_on", ""), set())
            labels += self._labels(step.document(), items)
        return labels

    def _labels(self, step: dict[str, Any], items: set[str]) -> Iterator[str]:
        if callee := step.get("command") or step.get("until") or step.get("pipeline"):
            yield self._label(step, callee, items)
        for section in [step["branch"]] if "branch" in step else step.get("branches", {}).values():
            for nested in section["steps"].values():
                yield from self._labels(nested, items)

    def _label(self, step: dict[str, Any], callee: str, items: set[str]) -> str:
        entries = step.get("with", {})
        arguments = {
            name: self._identify(it) for name, it in entries.items() if name != CONTEXT_ARGUMENT
        }
        signature = fingerprints.of_json([callee, step.get("env"), arguments, bool(items)])

        # Maps that share no item are not equal. Their order, which timing may decide, is ignored.
        keys = [(signature, item) for item in items or [""]]
        number = max(self._counts[key] for key in keys)
        for key in keys:
            self._counts[key] = number + 1

        for output in step.get("returns", ()):
            variable = output if isinstance(output, str) else output["name"]
            self._producers[variable] = signature
            if callee == EVALUATE_COMMAND and len(entries) == 1:
                self._items[variable] = _hashes_of_items(entries["value"])
        return fingerprints.of_json([signature, number])[:_LABEL_CHARS]

    def _identify(self, entry: Any) -> Any:
        if isinstance(entry, Constant):
            return entry.identity()
        # The name of a result depends on the position of its step.
        return self._producers.get(entry[1:], entry) if isinstance(entry, str) else entry


def _hashes_of_items(entry: Any) -> set[str]:
    if isinstance(entry, Constant) and isinstance(entry.encoded, list):
        return {fingerprints.of_json(Constant(item).identity()) for item in entry.encoded}
    return set()
