"""Turns what a function, a reducer or a notebook returns into the records of its outputs."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from itertools import islice
from typing import Any

from dagmar.errors import StepError
from dagmar.runtime import attempt, coercion, data, metrics, outputs, relaunch, values
from dagmar.runtime.parameters import ENVIRONMENT

#: The name and the kind of each output. Kinds are as in a pipeline file, `list` or `PATH_KINDS`.
Returns = list[tuple[str, str]]
PATH_KINDS = ("file", "dir")

_SCALAR_TYPES = (type(None), bool, int, float, str)
#: How many elements of a collection, and how many levels, `plain_paths` looks at.
_SEARCHED_ELEMENTS = 100
_SEARCHED_DEPTH = 2


def is_ignored() -> bool:
    """In a step with `nodes`, only rank 0 gives the result."""
    return "DAGMAR_IGNORE_RESULT" in os.environ


def of_function(function: Any, value: Any, returns: Returns, target: str) -> list[str]:
    relaunch.check_others()
    if is_ignored():
        return []
    if not returns:
        return [] if value is None else _undeclared(value, target)
    is_exact = attempt.conversion != attempt.ALL
    if is_exact:
        value = coercion.with_data_paths(value, function)
    is_whole = len(returns) == 1 if is_exact else not isinstance(value, tuple)
    is_sequence = isinstance(value, (tuple, list) if attempt.conversion == attempt.NONE else tuple)
    results = value if is_sequence and not is_whole else (value,)
    if len(results) != len(returns):
        names = ", ".join(name for name, _ in returns)
        count = "one value" if len(results) == 1 else f"{len(results)} values"
        advice = "A tuple counts as several values; return a list to pass it as one"
        raise StepError(
            f"`{target}` returned {count}, but `returns` declares {len(returns)}: {names}."
            f" {'Return a tuple of that length' if is_exact else advice}"
        )
    encoder = data.encoder(is_result=True)
    with encoder.sharing(results if attempt.conversion == attempt.NONE else (), "result"):
        return [
            record(name, kind, result, target, encoder)
            for (name, kind), result in zip(returns, results)
        ]


def reducer_kind(name: str, result: object) -> str:
    """How the result of a reducer is stored. `name` is the list that it has reduced."""
    if attempt.conversion != attempt.ALL:
        return "list" if type(result) is list else "value"
    is_object = not isinstance(result, _SCALAR_TYPES) and data.has_objects(name)
    return "object" if is_object else "json"


def record(
    name: str, kind: str, value: Any, target: str, encoder: values.Encoder | None = None
) -> str:
    encoder = encoder or data.encoder(is_result=True)
    try:
        line = outputs.record("return", name, encode(name, kind, value, encoder))
    except ValueError as error:
        raise StepError(f"`{target}` returned a value that cannot be stored: {error}") from None
    if attempt.conversion != attempt.ALL and kind in ("value", "list"):
        warn_about_private_paths(name, value, line)
    return line


def encode(name: str, kind: str, value: Any, encoder: values.Encoder | None = None) -> Any:
    """The stored form of a value. A metric is also tracked. Raises `ValueError`."""
    encoder = encoder or data.encoder()
    if kind == "object":
        return encoder.encode_object(value, name)
    if kind in PATH_KINDS:
        return outputs.to_json(name, _absolute_paths(name, value))
    if kind == "metric":
        value = outputs.to_json(name, value, is_metric=True)
        metrics.track(0, {name: value})
        return value
    if kind == "json" or attempt.conversion == attempt.ALL:
        return outputs.to_json(name, value)
    if kind == "list" and _has_items(value):
        return encoder.encode_items(value, name)
    return encoder.encode(value, name)


def _has_items(value: Any) -> bool:
    """A map lists the files of a directory itself, and reports whatever else is not a list."""
    is_array_scalar = getattr(value, "ndim", None) == 0
    is_atom = is_array_scalar or isinstance(value, (str, bytes, values.Link))
    return hasattr(type(value), "__iter__") and not is_atom


def _absolute_paths(name: str, value: Any) -> Any:
    """The function may have changed the working directory."""
    if isinstance(value, (list, tuple)):
        return [_absolute_paths(name, item) for item in value]
    if isinstance(value, (str, os.PathLike)):
        return os.path.abspath(value) if value else value
    if value is None:
        return value
    raise ValueError(f"`{name}` must be a path, but its type is {type(value).__name__}")


def _undeclared(value: Any, target: str) -> list[str]:
    """In Magnus, the fields of a model or dictionary become parameters without a declaration."""
    is_model = outputs.is_model(type(value))
    has_names = isinstance(value, dict) and all(str(name).isidentifier() for name in value)
    if attempt.conversion == attempt.NONE or not (is_model or (has_names and value)):
        return []
    if attempt.conversion == attempt.TEXT:
        warn(
            f"the result of `{target}` is dropped, because the step has no `returns`; add"
            " `returns: [NAME]`, or `convert_values: true` to make each field a parameter"
        )
        return []
    try:
        return as_parameters(outputs.model_fields(value) or {} if is_model else value, target)
    except StepError:
        # Magnus 0.4 passed dictionaries on, but runnable ignores them whatever they contain.
        if is_model:
            raise
        return []


def as_parameters(fields: dict[str, Any], target: str) -> list[str]:
    try:
        return [outputs.record("set", name, outputs.to_json(name, fields[name])) for name in fields]
    except ValueError as error:
        raise StepError(f"`{target}` returned an invalid parameter: {error}") from None


def warn_about_private_paths(name: str, value: Any, line: str) -> bool:
    """Returns whether it has warned. `line` has the encoded value."""
    if type(value) is str:
        own = tuple(filter(None, (attempt.scratch_directory(), attempt.checkpoint_directory())))
        paths = [value] if value.startswith(own) and "\0" not in value else []
    else:
        paths = list(plain_paths(value)) if values.OBJECT_KEY in line else []
    if path := next(filter(_is_private, paths), None):
        warn(
            f"`{name}` has the path {path}, which later steps will not find; return"
            " `dg.File(path)` or `dg.Dir(path)` to pass on its content"
        )
    return path is not None


def _is_private(path: str) -> bool:
    """Whether a path is in a directory of the attempt, or was written in a copy of the project."""
    from dagmar.runtime import staging

    if not os.path.exists(path):
        return False
    if (checkpoint := attempt.checkpoint_directory()) and staging.is_inside(path, checkpoint):
        return True
    is_in_copy = b"DAGMAR_IN_COPY" in ENVIRONMENT
    is_in_copy = is_in_copy and staging.is_inside(os.path.realpath(path), os.getcwd())
    # The clock of files lags behind by up to one tick.
    is_new = os.stat(path).st_ctime_ns >= attempt.current().began_ns - 10_000_000
    return staging.is_in_scratch(path) or (is_in_copy and is_new)


def plain_paths(value: Any, depth: int = _SEARCHED_DEPTH) -> Iterator[str]:
    """The paths near the top of a value that are neither a `File` nor a `Dir`."""
    if isinstance(value, getattr(sys.modules.get("pathlib"), "PurePath", ())):
        if not isinstance(value, values.Link):
            yield str(value)
    elif depth:
        fields = outputs.model_fields(value) if hasattr(value, "__dataclass_fields__") else value
        if isinstance(fields, (dict, list, tuple)):
            items = fields.values() if isinstance(fields, dict) else fields
            for item in islice(items, _SEARCHED_ELEMENTS):
                yield from plain_paths(item, depth - 1)


def warn(message: str) -> None:
    sys.stdout.flush()
    print(f"dagmar: warning: {message}", file=sys.stderr)
