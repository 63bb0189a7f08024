"""Announces to the tracer what the system calls of a step do not show."""

from __future__ import annotations

import json
import os
import sys
from typing import Any

from dagmar.runtime.startup._dagmar_imports import announce

#: A constant, because a traced step is never forked from a warm interpreter.
IS_TRACED = os.environ.get("DAGMAR_TRACED") == "1"

_ITEMS_VARIABLE = "MAGNUS_MAP_VARIABLE"
_PROGRAM_EVENTS = ("subprocess.Popen", "os.system", "os.exec", "os.posix_spawn")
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

_is_resident = False


def ignore_next_call() -> None:
    announce(b"ignore")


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


def module(path: str, source: bytes) -> None:
    from hashlib import sha256

    announce(b"module/" + sha256(source).hexdigest().encode() + os.fsencode(path))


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

    The report includes what the process has read before (decision 0071).
    """
    global _is_resident
    if IS_TRACED:
        _is_resident = True
        announce(b"begin" + os.fsencode(os.path.abspath(report_path)))
        _announce_own_files()


def end_item() -> None:
    """Returns when the report of the attempt is written."""
    if IS_TRACED:
        _announce_own_files()
        announce(b"end")


def own(path: str) -> None:
    """This file or directory belongs to the current attempt, and is no input of later ones."""
    if _is_resident:
        announce(b"own" + os.fsencode(os.path.abspath(path)))


def artifacts(pattern: str) -> None:
    """Later attempts in this process also depend on these artifacts."""
    if _is_resident:
        announce(b"artifacts/" + os.fsencode(pattern))


def _announce_own_files() -> None:
    for path in filter(None, map(os.environ.get, _OWN_VARIABLES)):
        own(path)


def watch_items() -> None:
    """Announces the items of the enclosing maps when the step or its programs can read them."""
    names = list(json.loads(os.environ.get(_ITEMS_VARIABLE, "{}")))
    if not names:
        return
    variable = (_ITEMS_VARIABLE, _ITEMS_VARIABLE.encode())
    environ: Any = type(os.environ)
    get = environ.__getitem__

    def get_and_announce(self: object, key: str | bytes) -> Any:
        if key == variable[isinstance(key, bytes)]:
            for name in names:
                value(name)
        return get(self, key)

    environ.__getitem__ = get_and_announce
    sys.addaudithook(lambda event, _: event in _PROGRAM_EVENTS and os.getenv(_ITEMS_VARIABLE))
