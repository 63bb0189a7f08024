"""Refuses modules that parse the command line while they are imported.

A step has no command line, so such a module would silently use the defaults of its options.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import FrameType
from typing import Any, TypeVar

from dagmar.errors import StepError
from dagmar.runtime.startup._dagmar_imports import is_library

T = TypeVar("T")

READ_DURING_IMPORT = (
    "reads the command line while the module is imported. Steps import it without a command line,"
    ' so every option would have its default. Move that code under `if __name__ == "__main__":`,'
    " and pass the values as arguments of the pipeline or the function"
)

#: Other libraries read the command line only to record it.
_PARSERS = ("absl", "argparse", "click", "docopt", "fire", "optparse", "typer")


class _Parsed(BaseException):
    """Ends the import, before the module starts to work with the wrong options."""


class _WatchedArguments(list[str]):
    """A `sys.argv` that notices when the project's modules ask for the arguments in it."""

    #: The `FILE:LINE` that did.
    reader = ""
    is_watched = True

    def __getitem__(self, index: Any) -> Any:
        if (index.start or 0 if isinstance(index, slice) else index) > 0:
            self._check(sys._getframe(1))
        return super().__getitem__(index)

    def _check(self, frame: FrameType) -> None:
        # A module that has added arguments itself gets what it expects.
        if not self.is_watched or len(self) > 1:
            return
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if is_library(frame.f_code.co_filename) and package not in _PARSERS:
            return
        while frame.f_code.co_name != "<module>" and frame.f_back is not None:
            frame = frame.f_back
        file = frame.f_code.co_filename
        if frame.f_code.co_name == "<module>" and not is_library(file):
            self.reader = self.reader or f"{file}:{frame.f_lineno}"
            raise _Parsed


def import_without_arguments(import_module: Callable[[str], T], name: str) -> T:
    original = sys.argv
    watched = sys.argv = _WatchedArguments(list.__getitem__(original, slice(1)))
    try:
        return import_module(name)
    finally:
        watched.is_watched = False
        if sys.argv is watched and len(watched) == 1:
            sys.argv = original
        # Also if the module has caught the exception.
        if watched.reader:
            raise StepError(f"{watched.reader} {READ_DURING_IMPORT}") from None
