"""Metrics that a step tracks. They are handed on together when the process ends."""

import atexit

from dagmar import _parameters, _records

_PREFIXES = ("MAGNUS_TRACK_", "RUNNABLE_TRACK_", "DAGMAR_TRACK_")
_ENCODED = tuple(map(str.encode, _PREFIXES))
_STEP = "_STEP_"

#: Longer series are thinned out: a run log is read by people.
_POINTS_MAX = 200
_BYTES_MAX = 24 << 10

_TRACKED = {}


def track(step, values):
    """Notes values by name; those under several steps become one series."""
    if not _TRACKED:
        atexit.register(write)
    for name, value in values.items():
        value = _records.jsonable(name, value, is_metric=True)
        _TRACKED.setdefault(name.lower(), {})[int(step)] = value


def track_variables():
    """Notes the metrics that code has set as environment variables, as in Magnus."""
    for variable, text in _parameters.variables(_ENCODED, {}).items():
        for prefix in _PREFIXES:
            if variable.startswith(prefix):
                name, found, step = variable[len(prefix) :].rpartition(_STEP)
                if not found or not step.isdigit():
                    name, step = variable[len(prefix) :], 0
                track(step, {name: _parameters.from_text(text)})


def write():
    """Hands on all that was tracked so far."""
    points = _POINTS_MAX
    while True:
        lines = [_line(name, steps, points) for name, steps in _TRACKED.items()]
        if sum(map(len, lines)) <= _BYTES_MAX or points <= 1:
            break
        points //= 2
    _records.append(lines)
    _TRACKED.clear()


def _line(name, steps, points):
    if list(steps) == [0]:
        return _records.record("metric", name, steps[0])
    numbers = sorted(steps)
    # Counted from the end, so that the last value stays.
    every = -(-len(numbers) // points)
    kept = numbers[::-1][::every][::-1]
    return _records.record("metric", name, {str(step): steps[step] for step in kept})
