"""The results that a dynamic function has loaded, so that the parts of each stay connected."""

from __future__ import annotations

from typing import Any
from weakref import WeakKeyDictionary

from dagmar.authoring.references import Variable
from dagmar.runtime.step_values import DeliveredValue
from dagmar.runtime.values import LoadedObjects


class LoadedResults:
    """A result is freed with the last reference to it, or to a part of it."""

    def __init__(self) -> None:
        self._values: WeakKeyDictionary[Variable, Any] = WeakKeyDictionary()
        self._objects: WeakKeyDictionary[Variable, LoadedObjects] = WeakKeyDictionary()

    def load(self, variable: Variable, output: DeliveredValue | None) -> Any:
        """The value that is kept for a variable, or else a new copy of its output."""
        if variable in self._values:
            return self._values[variable]
        loaded = self._objects.setdefault(variable.whole, {}) if variable.whole else None
        return None if output is None else output.load(loaded)

    def keep(self, variable: Variable, value: Any) -> Any:
        """Returns the value that was kept first."""
        return self._values.setdefault(variable, value)
