"""Appends metrics to `$DAGMAR_METRICS`, which the worker follows.

Each call is one unbuffered write to a file in append mode. Threads and child processes therefore
need no lock, and a process that is killed loses nothing. The records are described in
`common/types/src/step_metrics.rs`.
"""

from __future__ import annotations

import json
import os
import posix
import sys
from collections.abc import Mapping
from operator import index
from time import time_ns
from typing import Any, SupportsIndex

from dagmar.runtime import item_local, outputs, parameters
from dagmar.runtime.parameters import environment

_FILE_VARIABLE = b"DAGMAR_METRICS"

_PREFIXES = (b"MAGNUS_TRACK_", b"RUNNABLE_TRACK_", b"DAGMAR_TRACK_")
_STEP_SEPARATOR = "_STEP_"

_NAME_BYTES_MAX = 255
_INFINITY = float("inf")


class _File:
    """Closed with its last reference, so that `flush` cannot close it while a thread writes."""

    __slots__ = ("fd", "path")

    def __init__(self, path: bytes) -> None:
        self.path, self.fd = path, -1
        self.fd = posix.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o666)

    def __del__(self, close: Any = os.close) -> None:
        if self.fd >= 0:
            close(self.fd)


_file: _File | None = None
_has_warned = False


def log(
    values: Mapping[str, Any] | None = None, /, step: SupportsIndex | None = None, **named: Any
) -> None:
    """Records metrics of the running step: `log(loss=0.2, step=3)` or `log({"val/loss": 0.3})`.

    The values of one name form a series. `step` is their position in it, such as the epoch. Outside
    of a step, this does nothing.
    """
    if _FILE_VARIABLE not in environment():
        if item_local.is_outside_item():
            _warn_once(item_local.OUTSIDE_ITEM_ADVICE)
        return
    if values is not None:
        if not hasattr(values, "items"):
            raise TypeError(
                f"`log` takes metrics by name, not a {type(values).__name__}; write"
                ' `log(loss=0.2)` or `log({"loss": 0.2})`'
            )
        named = {**dict(values.items()), **named}
        inner_step = named.pop("step", None)
        step = inner_step if step is None else step
    _append("log", None if step is None else _position(step), named)


def track(step: int | str | None, values: dict[str, Any]) -> None:
    """Records metrics as Magnus and runnable do, with names in lower case."""
    if _FILE_VARIABLE in environment():
        lowered = {name.lower(): value for name, value in values.items()}
        _append("track", None if step is None else int(step), lowered)


def track_environment() -> None:
    """Records the metrics that user code has set as environment variables, and unsets them."""
    found = []
    for variable, text in parameters.variables(_PREFIXES, {}).items():
        del os.environ[variable]
        whole = variable.partition("_TRACK_")[2]
        name, _, step = whole.rpartition(_STEP_SEPARATOR)
        found.append((int(step), name, text) if name and step.isdecimal() else (-1, whole, text))
    for position, name, text in sorted(found):
        if name:
            track(None if position < 0 else position, {name: parameters.parse(text)})


def flush() -> None:
    """Ends the metrics of a step. Call it while the step's environment is still in place."""
    global _file, _has_warned
    if _FILE_VARIABLE in environment():
        track_environment()
    _file, _has_warned = None, False


def _position(step: Any) -> int:
    try:
        return index(step)
    except TypeError:
        if isinstance(step, float) and step.is_integer():
            return int(step)
        raise TypeError(
            f"`step` must be an integer, not {step!r}; log a fraction as a metric, such as `epoch`"
        ) from None


def _append(kind: str, step: int | None, values: Mapping[Any, Any]) -> None:
    if not values:
        return
    line = f"{outputs.RECORD_SEPARATOR}{kind}\t{time_ns() // 1000}\t{'' if step is None else step}"
    for key, value in values.items():
        name = str(key)
        if not name.isprintable() or not 0 < len(name.encode()) <= _NAME_BYTES_MAX:
            raise ValueError(
                f"invalid metric name {name!r}; use 1 to {_NAME_BYTES_MAX} bytes of printable text"
            )
        if type(value) is float and -_INFINITY < value < _INFINITY:
            line += f"\t{name}\t{value!r}"
        else:
            line += f"\t{name}\t{json.dumps(outputs.to_json(name, value, is_metric=True))}"
    _write(f"{line}\n".encode())


def _write(data: bytes) -> None:
    global _file
    file, path = _file, environment().get(_FILE_VARIABLE)
    if not path:
        return
    try:
        if file is None or file.path != path:
            file = _file = _File(path)
        while data:
            data = data[os.write(file.fd, data) :]
    except OSError as error:
        # A full disk must not end a training run that could still succeed.
        _warn_once(str(error))


def _warn_once(reason: str) -> None:
    global _has_warned
    if not _has_warned:
        _has_warned = True
        print(f"dagmar: cannot record metrics: {reason}", file=sys.stderr)
