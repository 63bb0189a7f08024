"""Values on their way out of a step: lines of `$DAGMAR_OUTPUT` that keep their JSON types.

Such a line is `MARK way name=JSON`. The way says how a map joins the values of its items.
"""

import json
import os

#: A character that no name of a parameter can have, in front of each line that holds JSON.
MARK = "\x1e"

_SCALARS = (str, int, bool, type(None))
_INFINITY = float("inf")
_ENCODER = json.JSONEncoder(ensure_ascii=False)


def record(way, name, value):
    """A line for a value of plain JSON types."""
    return f"{MARK}{way} {name}={_ENCODER.encode(value)}\n"


def append(records):
    """Writes lines at once, so that those of several processes never mix."""
    path = records and os.environ.get("DAGMAR_OUTPUT")
    if not path:
        return
    text = "".join(records).encode("utf-8", "surrogatepass")
    file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o666)
    try:
        while text:
            text = text[os.write(file, text) :]
    finally:
        os.close(file)


def jsonable(name, value, is_metric=False):
    """Returns `value` as plain JSON types; `name` is for the message if that is impossible. In a
    metric, numbers that JSON lacks become texts: one bad epoch must not end a training."""
    try:
        return _plain(value, is_metric)
    except (TypeError, ValueError, RecursionError) as error:
        kind = type(value).__name__
        raise ValueError(f"`{name}` of type {kind} cannot be written as JSON: {error}") from None


def _plain(value, is_metric):
    if type(value) in _SCALARS:
        return value
    if isinstance(value, float):
        if -_INFINITY < value < _INFINITY:
            return float(value)
        if is_metric:
            return json.dumps(value)
        raise ValueError(f"JSON has no {value}; write None instead, or declare `kind: object`")
    if isinstance(value, (list, tuple)):
        return [one if type(one) in _SCALARS else _plain(one, is_metric) for one in value]
    if isinstance(value, dict):
        return {_key(key): _plain(one, is_metric) for key, one in value.items()}
    if isinstance(value, (str, int)):
        return json.loads(json.dumps(value))
    return _plain(_simpler(value), is_metric)


def _key(key):
    plain = _plain(key, False)
    if isinstance(plain, (list, dict)):
        raise TypeError(f"{type(key).__name__} is no type for keys of JSON")
    return plain if type(plain) is str else json.dumps(plain)


def _simpler(value):
    """Turns an object that `json` does not know into one that it does."""
    fields = model_fields(value)
    if fields is not None:
        return fields
    # Numbers and arrays of numpy, tensors, series of pandas.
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
    raise TypeError(f"{type(value).__name__} is no type of JSON")


def model_fields(value):
    """The fields of a pydantic model or a dataclass by name; None for anything else."""
    if isinstance(value, type):
        return None
    if is_model(type(value)):
        if hasattr(value, "model_dump"):
            return value.model_dump(by_alias=True)
        return value.dict(by_alias=True)
    names = getattr(value, "__dataclass_fields__", None)
    if names is not None:
        return {name: getattr(value, name) for name in names if hasattr(value, name)}
    return None


def is_model(kind):
    """Whether a class is a model of pydantic, of version 1 or 2, without an import of pydantic."""
    return isinstance(kind, type) and (
        hasattr(kind, "__pydantic_core_schema__") and hasattr(kind, "model_validate")
        or hasattr(kind, "__fields__") and hasattr(kind, "parse_obj")
    )
