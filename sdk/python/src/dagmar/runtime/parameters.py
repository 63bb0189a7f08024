"""The parameters of a step: those it received, and those it has assigned since."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from io import FileIO
from os import putenv
from typing import Any, NoReturn

from dagmar.runtime import tracing
from dagmar.runtime.item_local import ItemLocal, current_item
from dagmar.runtime.tracing import IS_TRACED

#: In increasing order of precedence. With the first two, new names are converted to lower case.
_PREFIXES = ("MAGNUS_PRM_", "RUNNABLE_PRM_", "DAGMAR_PRM_")
_ENCODED_PREFIXES = tuple(map(os.fsencode, _PREFIXES))

#: The parameters as JSON, instead of their file. A call gets it if its arguments are short.
ARGUMENTS = b"DAGMAR_ARGUMENTS"

#: The arguments that make `bytes.decode` equivalent to `os.fsdecode`.
FS_CODEC = sys.getfilesystemencoding(), sys.getfilesystemencodeerrors()

#: The dictionary behind `os.environb`. Using it directly is faster, and counts as no lookup.
ENVIRONMENT: dict[bytes, bytes] = getattr(os.environb, "_data", os.environb)  # type: ignore[arg-type]


def environment() -> dict[bytes, bytes]:
    """The variables of the current attempt. With `concurrency`, each has its own."""
    item = current_item()
    return ENVIRONMENT if item is None else item.variables


class _State:
    """What an attempt has read and assigned."""

    def __init__(self) -> None:
        #: The files of parameters, by the variables that name them.
        self.texts: dict[str, str] = {}
        self.parsed: dict[tuple[str, bool], dict[str, Any]] = {}
        #: The parameter variables that user code did not set directly.
        self.baseline = {
            name: value
            for name, value in environment().items()
            if name.startswith(_ENCODED_PREFIXES)
        }
        #: The values passed to `assign`.
        self.assigned: dict[str, Any] = {}


_state = ItemLocal(_State).get


class Inputs:
    """The parameters that a step received, which are read lazily."""

    def all(self) -> dict[str, Any]:
        """All values by name, including the lists that enclosing maps iterate over."""
        if IS_TRACED:
            tracing.all_values()
        return {**self._read("DAGMAR_LISTS"), **self._read("DAGMAR_PARAMETERS")}

    def names_for_error(self) -> set[str]:
        """All names. A step that catches the error does not depend on them."""
        return {*self._read("DAGMAR_LISTS"), *self._read("DAGMAR_PARAMETERS")}

    def has(self, name: str) -> bool:
        return name in self._read(self._source(name))

    def get(self, name: str) -> Any:
        return self._read(self._source(name))[name]

    def literal(self, name: str) -> Any:
        """The value with each number as its source text: "1.10", not 1.1."""
        return self._read(self._source(name), numbers_as_text=True)[name]

    def is_map_list(self, name: str) -> bool:
        return self._source(name) == "DAGMAR_LISTS"

    def mentions(self, name: str, text: str) -> bool:
        """False if the value cannot contain `text`. This is much faster than a search in it."""
        return self.has(name) and text in _state().texts[self._source(name)]

    def may_refer_to_data(self) -> bool:
        """False if no parameter needs a download, not counting the lists of enclosing maps."""
        self._read("DAGMAR_PARAMETERS")
        return '"dagmar_data"' in _state().texts["DAGMAR_PARAMETERS"]

    def provide(self, text: str) -> None:
        """Takes all parameters from this JSON text instead of their files."""
        _state().texts.update(DAGMAR_PARAMETERS=text, DAGMAR_LISTS="{}")
        _state().parsed["DAGMAR_LISTS", False] = {}

    def were_read(self) -> bool:
        return bool(_state().texts)

    def clear(self) -> None:
        _state().texts.clear()
        _state().parsed.clear()

    def _source(self, name: str) -> str:
        if IS_TRACED:
            tracing.value(name)
        # The lists can be long, so their file is only read if necessary.
        return "DAGMAR_PARAMETERS" if name in self._read("DAGMAR_PARAMETERS") else "DAGMAR_LISTS"

    def _read(self, variable: str, numbers_as_text: bool = False) -> dict[str, Any]:
        state = _state()
        key = (variable, numbers_as_text)
        if key not in state.parsed:
            if variable not in state.texts:
                state.texts[variable] = _read_text(variable)
            number = str if numbers_as_text else None
            state.parsed[key] = json.loads(
                state.texts[variable], parse_float=number, parse_int=number
            )
        return state.parsed[key]


INPUTS = Inputs()


def _read_text(variable: str) -> str:
    """The JSON in the file that a variable names."""
    if variable == "DAGMAR_PARAMETERS" and (arguments := environment().get(ARGUMENTS)):
        return arguments.decode()
    path = os.environ.get(variable)
    if not path:
        return "{}"
    if IS_TRACED:
        tracing.ignore_next_call()
    with FileIO(path) as file:
        return file.read().decode()


def variables(prefixes: tuple[bytes, ...], baseline: dict[bytes, bytes]) -> dict[str, str]:
    """The environment variables with one of `prefixes` that differ from `baseline`.

    The arguments are bytes so that the other variables need not be decoded.
    """
    found: dict[str, str] = {}
    current = environment()
    # Most steps have none, and this is ten times as fast as the loop.
    if not any(map(b"".join(current).__contains__, prefixes)):
        return found
    for name in current:
        if name.startswith(prefixes) and baseline.get(name) != current[name]:
            found[os.fsdecode(name)] = os.fsdecode(current[name])
    return found


def set_variable(name: bytes, value: bytes) -> None:
    """Sets a variable as if the process had started with it. Cheaper than `os.environb`."""
    putenv(name, value)
    environment()[name] = value
    if name.startswith(_ENCODED_PREFIXES):
        _state().baseline[name] = value


def unset_variable(name: bytes) -> None:
    """Removes a variable as if the process had started without it."""
    os.unsetenv(name)
    environment().pop(name, None)
    _state().baseline.pop(name, None)


@contextmanager
def recording_reads(on_read: Callable[[bytes], None]) -> Iterator[None]:
    """Reports the name of each variable that code looks up in `os.environ`."""
    environment_type = type(os.environ)
    original = environment_type.__getitem__

    def look_up(variables: os._Environ[str], name: str) -> str:
        on_read(os.fsencode(name))
        return original(variables, name)

    environment_type.__getitem__ = look_up  # type: ignore[method-assign]
    try:
        yield
    finally:
        environment_type.__getitem__ = original  # type: ignore[method-assign]


def assign(values: dict[str, Any]) -> None:
    """Makes new parameter values visible to this process and its children."""
    _state().assigned.update(values)
    for name, value in values.items():
        text = json.dumps(value, ensure_ascii=False)
        if name in os.environ and INPUTS.has(name):
            os.environ[name] = value if isinstance(value, str) else text
        for prefix in _PREFIXES:
            set_variable(os.fsencode(prefix + name), os.fsencode(text))


def reset() -> None:
    """Discards everything that this process has read or assigned."""
    INPUTS.clear()
    for variable in [prefix + name for name in _state().assigned for prefix in _PREFIXES]:
        os.environ.pop(variable, None)
        _state().baseline.pop(os.fsencode(variable), None)
    _state().assigned.clear()


def set_in_environment() -> dict[str, str]:
    """The unparsed parameters that user code has set through environment variables."""
    found = {}
    changed = variables(_ENCODED_PREFIXES, _state().baseline)
    for prefix in _PREFIXES:
        for variable, text in changed.items():
            if variable.startswith(prefix):
                name = variable[len(prefix) :]
                if prefix != _PREFIXES[-1] and not INPUTS.has(name):
                    name = name.lower()
                found[name] = text
    return found


def assigned() -> dict[str, Any]:
    """The parameters that this process has set so far."""
    return {
        **_state().assigned,
        **{name: parse(text) for name, text in set_in_environment().items()},
    }


def parse(text: str) -> Any:
    """Parses a value as the worker does: as JSON if possible, except that `1e10` stays a string."""
    try:
        value = json.loads(text, parse_constant=_reject_constant)
    except ValueError:
        return text
    is_number = isinstance(value, (int, float)) and not isinstance(value, bool)
    looks_like_hash = is_number and re.search("[eE][0-9]", text)
    return text if looks_like_hash else value


def _reject_constant(text: str) -> NoReturn:
    raise ValueError(text)
