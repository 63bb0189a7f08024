"""Collects the metrics of a step, and writes them when the process exits."""

from __future__ import annotations

import atexit
from typing import Any

from dagmar.runtime import outputs, parameters

_PREFIXES = ("MAGNUS_TRACK_", "RUNNABLE_TRACK_", "DAGMAR_TRACK_")
_ENCODED_PREFIXES = tuple(map(str.encode, _PREFIXES))
_STEP_SEPARATOR = "_STEP_"

#: Longer series are downsampled to keep the run log readable.
_MAX_POINTS = 200
_MAX_BYTES = 24 << 10

#: The values of each metric, by step number.
_TRACKED: dict[str, dict[int, Any]] = {}


def track(step: int | str, values: dict[str, Any]) -> None:
    if not _TRACKED:
        atexit.unregister(flush)
        atexit.register(flush)
    for name, value in values.items():
        plain = outputs.to_json(name, value, is_metric=True)
        _TRACKED.setdefault(name.lower(), {})[int(step)] = plain


def track_environment() -> None:
    """Tracks the metrics that user code has set as environment variables, as Magnus does."""
    for variable, text in parameters.variables(_ENCODED_PREFIXES, {}).items():
        for prefix in _PREFIXES:
            if variable.startswith(prefix):
                name, separator, step = variable[len(prefix) :].rpartition(_STEP_SEPARATOR)
                if not separator or not step.isdigit():
                    name, step = variable[len(prefix) :], "0"
                track(step, {name: parameters.parse(text)})


def flush() -> None:
    if not _TRACKED:
        return
    points = _MAX_POINTS
    while True:
        records = [_record(name, series, points) for name, series in _TRACKED.items()]
        if sum(map(len, records)) <= _MAX_BYTES or points <= 1:
            break
        points //= 2
    outputs.append(records)
    _TRACKED.clear()


def _record(name: str, series: dict[int, Any], points: int) -> str:
    if list(series) == [0]:
        return outputs.record("metric", name, series[0])
    steps = sorted(series)
    stride = -(-len(steps) // points)
    # Sampled from the end, so that the last value is always kept.
    sampled = steps[::-1][::stride][::-1]
    return outputs.record("metric", name, {str(step): series[step] for step in sampled})
