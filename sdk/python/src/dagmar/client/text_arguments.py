"""Converts text from the command line to the types of a pipeline's parameters."""

from __future__ import annotations

import copy
import enum
import json
import os
from collections import abc
from dataclasses import fields, is_dataclass
from inspect import Parameter
from pathlib import PurePath
from typing import Any, Literal, get_origin

from dagmar.authoring import hints
from dagmar.files import Dir, File
from dagmar.runtime import coercion, parameters

_NULLS = ("null", "None")
_SCALARS = (bool, int, float, str)
#: The types whose items can be separated by commas.
_SEQUENCES = (list, tuple, set, frozenset, abc.Sequence, abc.Set, abc.Collection, abc.Iterable)
_SHOWN_CHARS_MAX = 80


class ConversionError(ValueError):
    """A text is not a value of its parameter's type."""


def convert(parameter: Parameter, json: str, text: str | None, origin: str) -> Any:
    """`json` is the value if its type is unknown. `text` is None for structured data in a file."""
    hint = _hint(parameter)
    try:
        if parameter.default is None and (json if text is None else text) in _NULLS:
            return None
        return _from_json(json, hint) if text is None else _from_text(text, json, hint)
    except Exception as error:
        shown = json if text is None else repr(text)
        shown = shown if len(shown) <= _SHOWN_CHARS_MAX else shown[: _SHOWN_CHARS_MAX - 1] + "…"
        reason = f"it {error}" if isinstance(error, coercion.CoercionError) else error
        raise ConversionError(
            f"parameter {parameter.name} must be {_type_name(hint)}, but {origin} gives {shown}:"
            f" {reason}"
        ) from None


def anchored(value: Any, directory: str) -> Any:
    """Makes the relative paths of the files in a converted value start at `directory`."""
    if isinstance(value, (File, Dir)):
        path = os.fspath(value)
        return value if "://" in path else type(value)(os.path.join(directory, path))
    if type(value) in (list, tuple, set, frozenset):
        return type(value)(anchored(item, directory) for item in value)
    if type(value) is dict:
        return {key: anchored(item, directory) for key, item in value.items()}
    if is_dataclass(value):
        value = copy.copy(value)
        for field in fields(value):
            object.__setattr__(value, field.name, anchored(getattr(value, field.name), directory))
    return value


def describe(parameter: Parameter) -> dict[str, str | None]:
    """The type and the default of a parameter, for `--help`."""
    hint, default = _hint(parameter), parameter.default
    if isinstance(default, enum.Enum):
        shown = default.name
    elif isinstance(default, PurePath) or hasattr(default, "isoformat"):
        shown = str(default)
    else:
        shown = repr(default)
    return {
        "annotation": None if hint is Any else _type_name(hint),
        "default": None if default is parameter.empty else shown,
    }


def _hint(parameter: Parameter) -> Any:
    """Without an annotation, a simple default sets the type, as in a pipeline file."""
    default = parameter.default
    is_simple = type(default) in _SCALARS or isinstance(default, (enum.Enum, PurePath))
    return type(default) if parameter.annotation is Any and is_simple else parameter.annotation


def _type_name(hint: Any) -> str:
    if isinstance(hint, enum.EnumMeta):
        return " | ".join(hint.__members__)
    return hints.describe(hint)


def _from_json(source: str, hint: Any) -> Any:
    value, cls = json.loads(source), hints.class_of(hint)
    if isinstance(value, dict) and cls is not None and is_dataclass(cls):
        known = [field.name for field in fields(cls)]
        for name in value:
            if name not in known:
                problem = f"has the key `{name}`, but the fields are {', '.join(known)}"
                raise coercion.CoercionError(problem)
    return coercion.coerce(value, hint, lambda: json.loads(source, parse_float=str, parse_int=str))


def _from_text(text: str, source: str, hint: Any) -> Any:
    options, cls, value = hints.alternatives(hint), hints.class_of(hint), json.loads(source)
    if len(options) > 1:
        return _from_union(text, source, options)
    if cls is str:
        return text
    if cls in _SEQUENCES and not isinstance(value, list):
        parts = _split(text)
        expected = hints.elements(hint) or [hints.item(hint)] * len(parts)
        if len(expected) != len(parts):
            raise coercion.CoercionError(f"has {len(parts)} items instead of {len(expected)}")
        items = [_from_text(part, _infer(part), item) for part, item in zip(parts, expected)]
        return next((kind(items) for kind in (tuple, set, frozenset) if kind is cls), items)
    is_named = get_origin(hint) is Literal or (cls is not None and cls not in _SCALARS)
    if is_named and not isinstance(value, (str, list, dict)):
        # A file can be called `2024`, and a date can be written as `20240101`.
        try:
            return coercion.coerce(text, hint)
        except (TypeError, ValueError):
            pass
    return _from_json(source, hint)


def _from_union(text: str, source: str, options: tuple[Any, ...]) -> Any:
    """Any text is a valid `str`, so that type is tried last."""
    if hints.NONE in options and text in _NULLS:
        return None
    exact = type(json.loads(source))
    *first, last = sorted(
        (option for option in options if option is not hints.NONE),
        key=lambda option: (option is str, option is not exact),
    )
    for option in first:
        try:
            return _from_text(text, source, option)
        except (TypeError, ValueError):
            continue
    return _from_text(text, source, last)


def _split(text: str) -> list[str]:
    """The items of `a,b`, `[a, b]` or `(a, b)`."""
    if text[:1] + text[-1:] in ("[]", "()"):
        text = text[1:-1]
    parts = [part.strip() for part in text.split(",")]
    return [part[1:-1] if part[:1] + part[-1:] in ("''", '""') else part for part in parts if part]


def _infer(text: str) -> str:
    return json.dumps(text) if isinstance(parameters.parse(text), str) else text
