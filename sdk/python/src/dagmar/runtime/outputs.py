"""Writes the outputs of a step to `$DAGMAR_OUTPUT`, preserving their JSON types.

A record is the line `RECORD_SEPARATOR kind name=JSON`. The kind decides, among other things, how a
map combines the values of its items.
"""

from __future__ import annotations

import json
import os
import posix
from typing import Any

from dagmar.runtime import item_local

#: Starts a line that holds JSON, as in RFC 7464. No parameter name can contain this character.
RECORD_SEPARATOR = "\x1e"

_SCALARS = (str, int, bool, type(None))
#: Data from outside must not pass for a pickle or an expression, which the next step would run.
_EXECUTABLE_KEYS = ("dagmar_object", "dagmar_expression")
_INFINITY = float("inf")
_ENCODER = json.JSONEncoder(ensure_ascii=False)


def record(kind: str, name: str, value: object) -> str:
    """Formats a record. The value must consist of plain JSON types."""
    return record_of_text(kind, name, _ENCODER.encode(value))


def record_of_text(kind: str, name: str, text: str) -> str:
    """Formats the record of a value that is already JSON."""
    return f"{RECORD_SEPARATOR}{kind} {name}={text}\n"


def append(records: list[str]) -> None:
    """Appends records in a single write, so that concurrent processes do not interleave."""
    if records and item_local.is_outside_item():
        raise RuntimeError(f"cannot record an output: {item_local.OUTSIDE_ITEM_ADVICE}")
    path = os.environ.get("DAGMAR_OUTPUT") if records else None
    if not path:
        return
    data = "".join(records).encode("utf-8", "surrogatepass")
    # Unlike `os.open`, this is never wrapped.
    fd = posix.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o666)
    try:
        while data:
            data = data[os.write(fd, data) :]
    finally:
        os.close(fd)


def to_json(name: str, value: object, is_metric: bool = False) -> Any:
    """Converts a value to plain JSON types. `name` identifies it in the error message.

    In a metric, NaN and infinity become strings: one bad epoch must not fail a training run.
    """
    try:
        return _convert(value, is_metric)
    except (TypeError, ValueError, RecursionError) as error:
        kind = type(value).__name__
        raise ValueError(f"`{name}` of type {kind} is not JSON serializable: {error}") from None


def _convert(value: object, is_metric: bool) -> Any:
    if type(value) in _SCALARS:
        return value
    if isinstance(value, float):
        if -_INFINITY < value < _INFINITY:
            return float(value)
        if is_metric:
            return json.dumps(value)
        raise ValueError(f"JSON cannot represent {value}; use None, or declare `kind: object`")
    if isinstance(value, (list, tuple)):
        return [item if type(item) in _SCALARS else _convert(item, is_metric) for item in value]
    if isinstance(value, dict):
        return {convert_key(key): _convert(item, is_metric) for key, item in value.items()}
    if isinstance(value, (str, int)):
        return json.loads(json.dumps(value))
    return _convert(simplify(value), is_metric)


def convert_key(key: object) -> str:
    plain = _convert(key, False)
    if isinstance(plain, (list, dict)):
        raise TypeError(f"{type(key).__name__} cannot be a JSON key")
    if plain in _EXECUTABLE_KEYS:
        raise ValueError(f"the key `{plain}` is reserved")
    return plain if type(plain) is str else json.dumps(plain)


def simplify(value: Any) -> object:
    """Converts an object that `json` does not support to a simpler one."""
    fields = model_fields(value)
    if fields is not None:
        return fields
    # `tolist` covers numpy scalars and arrays, tensors, and pandas series.
    for method in ("tolist", "isoformat", "__fspath__"):
        if hasattr(value, method) and not isinstance(value, type):
            return getattr(value, method)()
    import decimal
    import enum
    import uuid

    if isinstance(value, enum.Enum):
        return value.value
    if isinstance(value, (decimal.Decimal, uuid.UUID)):
        return str(value)
    if isinstance(value, (set, frozenset)):
        try:
            return sorted(value)
        except TypeError:
            return list(value)
    if hasattr(value, "__next__") or type(value).__name__ == "deque":
        return list(value)
    raise TypeError(f"{type(value).__name__} has no JSON equivalent")


def model_fields(value: Any) -> dict[str, Any] | None:
    """The fields of a pydantic model or dataclass instance; None for anything else."""
    if isinstance(value, type):
        return None
    if is_model(type(value)):
        dump = value.model_dump if hasattr(value, "model_dump") else value.dict
        return dict(dump(by_alias=True))
    names = getattr(value, "__dataclass_fields__", None)
    if names is not None:
        return {name: getattr(value, name) for name in names if hasattr(value, name)}
    return None


def is_model(cls: object) -> bool:
    """Whether a class is a pydantic 1 or 2 model. Does not import pydantic."""
    return isinstance(cls, type) and (
        (hasattr(cls, "__pydantic_core_schema__") and hasattr(cls, "model_validate"))
        or (hasattr(cls, "__fields__") and hasattr(cls, "parse_obj"))
    )
