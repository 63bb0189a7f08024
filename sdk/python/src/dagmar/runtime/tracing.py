"""Announces to the tracer what the system calls of a step do not show."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from typing import Any

from dagmar.runtime.startup import _dagmar_imports, _dagmar_pinned
from dagmar.runtime.startup._dagmar_imports import announce, announce_module, read

#: A constant, because traced steps have their own fork servers.
IS_TRACED = os.environ.get("DAGMAR_TRACED") == "1"

#: A longer name could make the path of an announcement too long.
_NAME_BYTES_MAX = 1024

#: The variables with the paths of an attempt's own files.
_OWN_VARIABLES = (
    "DAGMAR_CHECKPOINT",
    "DAGMAR_LISTS",
    "DAGMAR_OUTPUT",
    "DAGMAR_PARAMETERS",
    "DAGMAR_SCRATCH",
)

#: The tracer remembers these names for all later items of a resident process.
_ANNOUNCED: set[str] = set()
_CALLED: set[str] = set()

#: The source of each imported project module, by its `__file__`.
_SOURCES: dict[str, bytes] = {}

_is_resident = False


def set_up_process() -> None:
    """Makes the project's modules count by their fingerprints. Call it before they are imported."""
    if not IS_TRACED:
        return
    # Python has loaded that module under its plain name, unless it ignores `PYTHONPATH`.
    imports: Any = sys.modules.get("_dagmar_imports", _dagmar_imports)
    imports.install()
    imports.read_project_module = _read_module
    _quote_warnings_from_memory()


def ignore_next_call() -> None:
    announce(b"ignore")


def listing_of_packages(directory: str) -> None:
    """The next listing is of this directory, and only looks for package metadata."""
    # After a failed listing the announcement would apply to another one.
    if IS_TRACED and os.path.isdir(directory) and os.access(directory, os.R_OK):
        announce(b"all-packages")
        announce(b"packages")


def value(name: str) -> None:
    """The step depends on this parameter, or on its absence."""
    if name not in _ANNOUNCED:
        _ANNOUNCED.add(name)
        encoded = str(name).encode("utf-8", "surrogatepass")
        if 0 < len(encoded) <= _NAME_BYTES_MAX and b"\0" not in encoded:
            announce(b"value/" + encoded)
        else:
            all_values()


def all_values() -> None:
    announce(b"values")


def called(function: object) -> None:
    """The step runs this task or pipeline, which it may have got without naming it."""
    if not IS_TRACED:
        return
    name = getattr(function, "__qualname__", "").partition(".")[0]
    if name not in _CALLED:
        _CALLED.add(name)
        announce(b"called/" + name.encode())


def begin_item(report_path: str) -> None:
    """Starts an attempt in a resident process, whose report will be written to this path.

    The report includes what the process has read before.
    """
    global _is_resident
    if IS_TRACED:
        _is_resident = True
        announce(b"begin" + os.fsencode(os.path.abspath(report_path)))
        _announce_own_files()


def end_startup() -> None:
    """Marks the end of what every resident process does before its first item."""
    if IS_TRACED:
        announce(b"loaded")


def end_item() -> None:
    """Returns when the report of the attempt is written."""
    if IS_TRACED:
        _announce_own_files()
        announce(b"end")


def begin_concurrent_item(report_path: str) -> None:
    """Starts an attempt beside others. Its report will have all that they write meanwhile."""
    announce(b"join" + os.fsencode(os.path.abspath(report_path)))


def end_concurrent_item(report_path: str, own_paths: Iterable[str]) -> None:
    """Returns when the report is written. No other running attempt may be using `own_paths`."""
    announce(b"begin" + os.fsencode(os.path.abspath(report_path)))
    for path in own_paths:
        announce(b"own" + os.fsencode(os.path.abspath(path)))
    announce(b"end")


def own(path: str) -> None:
    """This file or directory belongs to the current attempt, and is no input of later ones."""
    if _is_resident:
        announce(b"own" + os.fsencode(os.path.abspath(path)))


def artifacts(pattern: str) -> None:
    """Later attempts in this process also depend on these artifacts."""
    if _is_resident or (IS_TRACED and "DAGMAR_CONCURRENCY" in os.environ):
        announce(b"artifacts/" + os.fsencode(pattern))


def _announce_own_files() -> None:
    for path in filter(None, map(os.environ.get, _OWN_VARIABLES)):
        own(path)


def _read_module(path: str) -> bytes:
    # This lookup is observed, so a missing file is an input.
    real_path = os.path.realpath(path)
    source = _dagmar_pinned.source_if_changed(path)
    if source is None:
        ignore_next_call()
        source = read(path)
    announce_module(real_path, source)
    _SOURCES[path] = source
    return source


def _quote_warnings_from_memory() -> None:
    """Python would read the line of a warning from its file, which makes all its bytes count."""
    import warnings

    original = warnings.formatwarning

    def formatwarning(
        message: Any, category: Any, filename: str, lineno: int, line: str | None = None
    ) -> str:
        if line is None and filename in _SOURCES:
            from importlib.util import decode_source

            lines = decode_source(_SOURCES[filename]).split("\n")
            line = "".join(lines[lineno - 1 : lineno])
        return original(message, category, filename, lineno, line)

    warnings.formatwarning = formatwarning
