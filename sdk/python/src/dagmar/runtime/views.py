"""The view of a pickled value: the closest JSON, for people and for steps in other languages."""

from __future__ import annotations

import json
import math
import os
import sys
from collections.abc import Mapping, Sized
from types import FunctionType
from typing import Any

from dagmar.runtime import outputs
from dagmar.runtime.values import RESERVED_PREFIXES, Link

#: A view is part of the run log, once for each item of a map.
_BYTES_MAX = 2 << 10
_DEPTH_MAX = 8
#: The least size of an element, with its separator.
_ELEMENT_BYTES = 3
_INTEGER_BITS_MAX = 512
_NAME_CHARS_MAX = 80


class _TooLargeError(Exception):
    pass


def view(value: object) -> Any:
    """Parts that are too large, or have no equivalent in JSON, appear as their `placeholder`."""
    try:
        return _Viewer().view(value, _DEPTH_MAX)
    except _TooLargeError:
        return placeholder(value)


def placeholder(value: object) -> str:
    """Names the type, because most `repr`s contain an address that differs from run to run."""
    # The batches of a map are often ranges, which differ only in their bounds.
    if type(value) is range and max(map(abs, (value.start, value.stop, value.step))) <= sys.maxsize:
        return f"<{value!r}>"
    is_named = type(value) is FunctionType or issubclass(type(value), type)
    named: Any = value if is_named else type(value)
    return f"<{named.__name__.strip('<>')[:_NAME_CHARS_MAX]}>"


class _Viewer:
    def __init__(self) -> None:
        self._remaining = _BYTES_MAX

    def view(self, value: Any, depth: int) -> Any:
        try:
            simple = self._simplify(value) if depth else placeholder(value)
        except Exception:
            simple = placeholder(value)
        if type(simple) is dict:
            self._charge(sum(map(len, simple)) + 4 * len(simple))
            return {key: self.view(item, depth - 1) for key, item in simple.items()}
        if type(simple) is list:
            self._charge(_ELEMENT_BYTES)
            return [self.view(item, depth - 1) for item in simple]
        self._charge(len(json.dumps(simple)) + 2)
        return simple

    def _charge(self, size: int) -> None:
        self._remaining -= size
        if self._remaining < 0:
            raise _TooLargeError

    def _simplify(self, value: Any) -> Any:
        """A scalar, a list or a dictionary with keys of JSON. Raises for any other value."""
        cls = type(value)
        if issubclass(cls, Link):
            return os.path.basename(value)
        if hasattr(cls, "__next__"):
            raise TypeError("a view would consume the iterator")
        self._check_size(value)
        if value is None or isinstance(value, (str, int, float)):
            return self._scalar(value)
        if hasattr(cls, "__dataclass_fields__"):
            return self._fields(outputs.model_fields(value) or {})
        if isinstance(value, Mapping) or outputs.is_model(cls):
            return self._fields(dict(value))
        if isinstance(value, tuple) and hasattr(cls, "_fields"):
            return self._fields(dict(zip(cls._fields, value)))
        if isinstance(value, (list, tuple, range)):
            return list(value)
        simple = outputs.simplify(value)
        return self._simplify(simple) if type(simple) in _PLAIN_TYPES else placeholder(value)

    def _check_size(self, value: Any) -> None:
        cls = type(value)
        if hasattr(cls, "tolist") and hasattr(value, "shape"):
            # Numbers are long, and an array of them is rarely meant to be read.
            size = math.prod(max(length, 1) for length in value.shape) * 32
        else:
            size = len(value) if isinstance(value, Sized) else 0
            size *= 1 if isinstance(value, str) else _ELEMENT_BYTES
        if size > self._remaining or (
            isinstance(value, int) and value.bit_length() > _INTEGER_BITS_MAX
        ):
            raise _TooLargeError

    def _scalar(self, value: object) -> Any:
        plain = outputs.to_json("", value, is_metric=True)
        return plain.encode(errors="backslashreplace").decode() if type(plain) is str else plain

    def _fields(self, fields: dict[Any, Any]) -> dict[str, Any]:
        keys = [self._scalar(outputs.convert_key(key)) for key in fields]
        if any(key.startswith(RESERVED_PREFIXES) for key in keys):
            raise ValueError("the engine would interpret these keys")
        return dict(zip(keys, fields.values()))


_PLAIN_TYPES = (type(None), bool, int, float, str, list, dict, tuple)
