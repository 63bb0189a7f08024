"""Writes a pipeline document as readable YAML, without a YAML library."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

from dagmar.authoring.locations import LOCATION_KEY
from dagmar.errors import PipelineError

#: Strings that need no quotes in any YAML context, unless they are keywords.
_PLAIN = re.compile(r"(?!\.\d)[A-Za-z_./$][\w./$@%+=-]*(?:[: ][\w./$@%+=-]+)*|\d+(?:ms|[smhd])")
_KEYWORDS = ("true", "false", "null", "yes", "no", "on", "off", "nan", "inf")

#: Flat lists and mappings up to this length are written on one line.
_MAX_FLOW_WIDTH = 80

#: Characters that JSON allows unescaped and YAML does not.
_UNSAFE = re.compile(r"[\x7f-\x9f\u2028\u2029\ufeff\ufffe\uffff]")


def dump_json(value: Any, indent: int | None = None) -> str:
    """JSON that is also valid YAML. With `indent`, errors can be mapped back to their steps."""
    try:
        text = json.dumps(
            value, indent=indent, ensure_ascii=False, allow_nan=False, default=_to_string
        )
    except (TypeError, ValueError) as error:
        raise PipelineError(str(error)) from None
    return _UNSAFE.sub(lambda match: f"\\u{ord(match[0]):04x}", text)


def _to_string(value: Any) -> Any:
    for method in ("isoformat", "__fspath__"):
        if hasattr(value, method):
            return getattr(value, method)()
    raise TypeError(f"{value!r} is not valid in a pipeline; use a string, number, list or dict")


def dump(document: Mapping[str, Any]) -> str:
    return "\n".join(_block(_without_locations(document), "")) + "\n"


def _without_locations(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {key: _without_locations(item) for key, item in value.items() if key != LOCATION_KEY}
    return [_without_locations(item) for item in value] if isinstance(value, list) else value


def _block(mapping: Mapping[str, Any], indent: str) -> Iterator[str]:
    for key, value in mapping.items():
        prefix = f"{indent}{_scalar(str(key))}:"
        if isinstance(value, str) and "\n" in value and _fits_literal_block(value):
            yield prefix + (" |" if value.endswith("\n") else " |-")
            for line in value.removesuffix("\n").split("\n"):
                yield f"{indent}  {line}" if line else ""
        elif isinstance(value, Mapping) and value and not _fits_one_line(value):
            yield prefix
            yield from _block(value, indent + "  ")
        elif isinstance(value, list) and value and not _fits_one_line(value):
            yield prefix
            yield from (f"{indent}  - {_flow(item)}" for item in value)
        else:
            yield f"{prefix} {_flow(value)}"


def _fits_literal_block(text: str) -> bool:
    lines = text.removesuffix("\n").split("\n")
    is_printable = all(line.replace("\t", " ").isprintable() for line in lines)
    return is_printable and lines[-1] != "" and not text[0].isspace()


def _fits_one_line(value: Any) -> bool:
    items = value.values() if isinstance(value, Mapping) else value
    is_flat = not any(isinstance(item, (Mapping, list)) for item in items)
    return is_flat and len(_flow(value)) <= _MAX_FLOW_WIDTH


def _flow(value: Any) -> str:
    if isinstance(value, Mapping):
        entries = (f"{_scalar(str(key))}: {_flow(item)}" for key, item in value.items())
        return "{" + ", ".join(entries) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(_flow, value)) + "]"
    return _scalar(value) if isinstance(value, str) else json.dumps(value)


def _scalar(text: str) -> str:
    if _PLAIN.fullmatch(text) and text.lower().lstrip(".") not in _KEYWORDS:
        return text
    quoted = json.dumps(text, ensure_ascii=False)
    return "".join(char if char.isprintable() else f"\\U{ord(char):08x}" for char in quoted)
