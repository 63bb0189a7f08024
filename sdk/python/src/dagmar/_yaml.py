"""Pipeline files from documents: YAML as people write it, without another library."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

#: Text that YAML reads as itself, wherever it stands.
_PLAIN = re.compile(r"(?!\.\d)[A-Za-z_./$][\w./$@%+=-]*(?:[: ][\w./$@%+=-]+)*|\d+(?:ms|[smhd])")
_WORDS = ("true", "false", "null", "yes", "no", "on", "off", "nan", "inf")

#: Lists and mappings of plain values up to this length stand on one line.
_WIDTH = 80


def write(document: Mapping[str, Any]) -> str:
    """The text of a pipeline file. Keys for programs alone are left out."""
    return "\n".join(_block(_for_people(document), "")) + "\n"


def _for_people(value: Any) -> Any:
    if isinstance(value, Mapping):
        kept = {key: one for key, one in value.items() if key != "x-written-at"}
        return {key: _for_people(one) for key, one in kept.items()}
    return [_for_people(one) for one in value] if isinstance(value, list) else value


def _block(value: Mapping[str, Any], indent: str) -> Iterator[str]:
    for key, one in value.items():
        begin = f"{indent}{_scalar(str(key))}:"
        if isinstance(one, str) and "\n" in one and _fits_block(one):
            # Without a last line break in the text, `-` keeps it away.
            yield begin + (" |" if one.endswith("\n") else " |-")
            yield from (
                f"{indent}  {line}" if line else "" for line in one.removesuffix("\n").split("\n")
            )
        elif isinstance(one, Mapping) and one and not _is_short(one):
            yield begin
            yield from _block(one, indent + "  ")
        elif isinstance(one, list) and one and not _is_short(one):
            yield begin
            yield from (f"{indent}  - {_flow(item)}" for item in one)
        else:
            yield f"{begin} {_flow(one)}"


def _fits_block(text: str) -> bool:
    """Whether the lines of a text can stand as they are."""
    lines = text.removesuffix("\n").split("\n")
    is_plain = all(line.replace("\t", " ").isprintable() for line in lines)
    return is_plain and lines[-1] != "" and not text[0].isspace()


def _is_short(value: Any) -> bool:
    inner = value.values() if isinstance(value, Mapping) else value
    is_flat = not any(isinstance(one, (Mapping, list)) for one in inner)
    return is_flat and len(_flow(value)) <= _WIDTH


def _flow(value: Any) -> str:
    if isinstance(value, Mapping):
        return (
            "{"
            + ", ".join(f"{_scalar(str(key))}: {_flow(one)}" for key, one in value.items())
            + "}"
        )
    if isinstance(value, list):
        return "[" + ", ".join(map(_flow, value)) + "]"
    return _scalar(value) if isinstance(value, str) else json.dumps(value)


def _scalar(text: str) -> str:
    is_plain = _PLAIN.fullmatch(text) and text.lower().lstrip(".") not in _WORDS
    if is_plain:
        return text
    quoted = json.dumps(text, ensure_ascii=False)
    return "".join(one if one.isprintable() else f"\\U{ord(one):08x}" for one in quoted)
