"""Times the imports of one item of a map, so that the run's summary can suggest `warm`."""

from __future__ import annotations

import importlib
import sys
import time
from _weakref import ref

from dagmar.runtime import libraries, outputs

#: Faster imports are not worth a suggestion.
_MIN_TOTAL_SECONDS = 0.05
#: A module is suggested if it accounts for this share of the imports.
_MIN_SHARE = 0.05


class ImportTimer:
    """Observes imports through an audit hook, which adds no finder and no frame to them.

    No event marks the end of an import, but Python then drops the module's lock.
    """

    def __init__(self, warm: list[str]) -> None:
        self._warm = warm
        self._locks = getattr(importlib._bootstrap, "_module_locks", {})
        # The step may replace the functions of `time`.
        self._clock = time.perf_counter
        self._step_started = self._import_started = self._clock()
        self._seconds: dict[str, float] = {}
        #: The outermost installed module that is being imported, and a weak reference to its lock.
        self._module = ""
        self._lock: object = None
        self._is_active = True
        sys.addaudithook(self._on_event)

    def report(self) -> None:
        """Records the list for `warm`, if the modules that it lacks took most of the step."""
        self._is_active = False
        measured = self._seconds.copy()
        missing = {name: measured[name] for name in measured if not _loads(self._warm, name)}
        importing = sum(missing.values())
        working = self._clock() - self._step_started - sum(measured.values())
        if importing < max(working, _MIN_TOTAL_SECONDS):
            return

        slow = [name for name in missing if missing[name] >= importing * _MIN_SHARE]
        if slow:
            outputs.append([outputs.record("slow", "imports", ", ".join(self._warm + slow))])

    def _on_event(self, event: str, _: object) -> None:
        if event == "exec" and self._is_active and not self._module:
            self._begin_import()

    def _begin_import(self) -> None:
        for name, reference in self._locks.copy().items():
            lock = reference()
            if lock and libraries.is_installed(libraries.module_file(sys.modules.get(name))):
                self._module = name
                self._import_started = self._clock()
                self._lock = ref(lock, self._end_import)
                return

    def _end_import(self, _: object) -> None:
        self._seconds[self._module] = self._clock() - self._import_started
        self._module = ""


def _loads(modules: list[str], name: str) -> bool:
    """Whether `name` is one of the modules, or a package that contains one."""
    return any(f"{module}.".startswith(f"{name}.") for module in modules)
