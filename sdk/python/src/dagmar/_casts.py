"""Casts of JSON values to the types that a function's annotations ask for."""

import collections.abc
import json
import sys
import types
import typing

from dagmar import _hints
from dagmar._records import is_model

_LISTS = (
    list,
    collections.abc.Sequence,
    collections.abc.MutableSequence,
    collections.abc.Collection,
    collections.abc.Iterable,
)
_MAPPINGS = (dict, collections.abc.Mapping, collections.abc.MutableMapping)
_UNIONS = tuple(
    kind for kind in (typing.Union, getattr(types, "UnionType", None)) if kind is not None
)


class Mismatch(ValueError):
    """A value that does not fit an annotation."""


def cast(value, hint, written=None):
    """Returns `value` as the type that `hint` names.

    `written` returns the same value with each number as its text, so that a `str` gets `1.10` as it
    was written.
    """
    if type(value) is hint and hint in (bool, int, float, str):
        return value
    if hint is typing.Any or isinstance(hint, (str, typing.TypeVar)):
        return value
    if hint is None or hint is type(None):
        return _same(value, None, "null")
    if hasattr(hint, "__supertype__"):
        return cast(value, hint.__supertype__, written)
    origin = typing.get_origin(hint)
    if _is_array(origin or hint):
        return _array(value, hint)
    if origin is not None:
        return _cast_generic(value, hint, origin, typing.get_args(hint), written)
    if not isinstance(hint, type):
        return value
    return _cast_class(value, hint, written)


def _is_array(kind):
    """Whether a type is numpy's `ndarray`, or an alias of it such as `NDArray`."""
    kind = typing.get_origin(kind.__value__) if hasattr(kind, "__value__") else kind
    return kind is getattr(sys.modules.get("numpy"), "ndarray", _is_array)


def _array(value, hint):
    """An array with these elements. The class itself would take a list for a shape."""
    numpy = sys.modules["numpy"]
    if value is None or isinstance(value, (str, dict)):
        raise Mismatch("is not a list")
    while typing.get_args(hint):
        hint = typing.get_args(hint)[-1]
    return numpy.array(value, dtype=hint if hint in numpy.sctypeDict.values() else None)


def _same(value, wanted, name):
    if value != wanted or isinstance(value, bool) != isinstance(wanted, bool):
        raise Mismatch(f"is not {name}")
    return wanted


def _cast_generic(value, hint, origin, inner, written):
    if origin in _UNIONS:
        return _cast_union(value, hint, inner, written)
    if origin is typing.Literal:
        for wanted in inner:
            if wanted == value and type(wanted) is type(value) or str(wanted) == value:
                return wanted
        raise Mismatch("is none of " + ", ".join(map(repr, inner)))
    if origin is typing.Annotated:
        return cast(value, inner[0], written)
    if origin in _MAPPINGS:
        _want(value, dict, "an object")
        key, item = inner if len(inner) == 2 else (typing.Any, typing.Any)
        part = _part(written)
        return {cast(name, key): cast(one, item, part(name)) for name, one in value.items()}
    if origin is tuple and inner and inner[-1] is not Ellipsis:
        _want(value, list, "a list")
        if len(value) != len(inner):
            raise Mismatch(f"has {len(value)} items instead of {len(inner)}")
        part = _part(written)
        return tuple(
            cast(one, kind, part(at)) for at, (one, kind) in enumerate(zip(value, inner))
        )
    if origin in _LISTS or origin in (tuple, set, frozenset, collections.abc.Set):
        _want(value, list, "a list")
        kind = inner[0] if inner else typing.Any
        part = _part(written)
        items = [cast(one, kind, part(at)) for at, one in enumerate(value)]
        return items if origin in _LISTS else (origin if isinstance(origin, type) else set)(items)
    return value


def _part(written):
    """For an element, how it was written."""
    if written is None:
        return lambda key: None
    return lambda key: lambda: written()[key]


def _cast_union(value, hint, kinds, written):
    # A value of one of these types stays as it is: `Union[int, str]` leaves "1" a text.
    if any(type(value) is kind for kind in kinds):
        return value
    for kind in kinds:
        try:
            return cast(value, kind, written)
        except (Mismatch, TypeError, ValueError):
            continue
    raise Mismatch(f"is no {name_of(hint)}")


def _want(value, kind, name):
    if not isinstance(value, kind):
        raise Mismatch(f"is not {name}")


def _cast_class(value, kind, written):
    if kind in (bool, int, float, str):
        return _cast_scalar(value, kind, written)
    if kind in (list, dict, tuple, set, frozenset):
        _want(value, dict if kind is dict else list, "an object" if kind is dict else "a list")
        return kind(value)
    if is_model(kind):
        return _model(value, kind)
    if hasattr(kind, "__total__") and issubclass(kind, dict):
        _want(value, dict, "an object")
        return value
    if isinstance(value, kind):
        return value
    if hasattr(kind, "__dataclass_fields__") or hasattr(kind, "_fields"):
        return _record(value, kind, written)
    if hasattr(kind, "fromisoformat") and isinstance(value, str):
        # Before 3.11 Python does not know that Z means UTC.
        is_utc = value.endswith("Z") and kind.__name__ != "date"
        return kind.fromisoformat(value[:-1] + "+00:00" if is_utc else value)
    if hasattr(kind, "__members__"):
        return kind[value] if value in kind.__members__ else kind(value)
    if kind.__name__ == "Decimal" and written is not None:
        return kind(written())
    return kind(value)


def _cast_scalar(value, kind, written):
    if kind is str:
        if value is None or isinstance(value, (bool, list, dict)):
            return json.dumps(value, ensure_ascii=False)
        if isinstance(value, (int, float)) and not isinstance(value, bool) and written:
            return written()
        return str(value)
    if value is None or isinstance(value, (list, dict)):
        raise Mismatch(f"is no {kind.__name__}")
    if kind is bool:
        known = {"true": True, "false": False, "1": True, "0": False}
        if str(value).lower() not in known:
            raise Mismatch("is neither true nor false")
        return known[str(value).lower()]
    if kind is int and isinstance(value, float) and not value.is_integer():
        raise Mismatch("is no whole number")
    try:
        return kind(value)
    except ValueError:
        raise Mismatch("is no whole number" if kind is int else "is no number") from None


def _model(value, kind):
    if isinstance(value, dict) and _forbids_more(kind):
        fields = getattr(kind, "model_fields", None) or getattr(kind, "__fields__", {})
        known = set(fields)
        for field in fields.values():
            known.update(str(name) for name in (field.alias, getattr(field, "validation_alias", 0)))
        value = {name: one for name, one in value.items() if name in known}
    return kind.model_validate(value) if hasattr(kind, "model_validate") else kind.parse_obj(value)


def _forbids_more(kind):
    config = getattr(kind, "model_config", None)
    if config is not None:
        return config.get("extra") == "forbid"
    return getattr(getattr(kind, "__config__", None), "extra", None) == "forbid"


def _record(value, kind, written):
    """A dataclass or named tuple from an object, whose other keys are ignored, or from a list."""
    names = list(getattr(kind, "__dataclass_fields__", None) or kind._fields)
    if isinstance(value, list):
        value = dict(zip(names, value))
        written = None
    _want(value, dict, "an object")
    hints, part = _hints.of_fields(kind), _part(written)
    fields = getattr(kind, "__dataclass_fields__", {})
    defaults = {name: field.default for name, field in fields.items()}
    for name, default in getattr(kind, "_field_defaults", defaults).items():
        if default is None and value.get(name) is None:
            hints[name] = typing.Any
    known = {
        name: cast(value[name], hints.get(name, typing.Any), part(name))
        for name in names
        if name in value
    }
    try:
        return kind(**known)
    except TypeError as error:
        raise Mismatch(f"does not fit: {error}") from None


def name_of(hint):
    """The name of a type as people write it."""
    if isinstance(hint, type) and typing.get_origin(hint) is None:
        return hint.__name__
    return str(hint).replace("typing.", "")
