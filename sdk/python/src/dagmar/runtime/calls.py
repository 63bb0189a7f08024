"""Calls a task of a `@pipeline`, whose `with` holds exactly its arguments (decision 0066).

Names that start with `_` are not keyword arguments:

- `_args`: the positional arguments, if they cannot all be passed by name.
- `_init_NAME`: the argument `NAME` of a class task's constructor.
- `_function`: the function or class itself, if it cannot be imported.
- Any other: a value that an expression in another argument refers to.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from dagmar.runtime import data, values
from dagmar.runtime.parameters import INPUTS

POSITIONAL = "_args"
CONSTRUCTOR_PREFIX = "_init_"
FUNCTION = "_function"
#: In a notebook step: the variable for each output that has another name.
OUTPUT_VARIABLES = "_outputs"

#: The instances and by-value functions of this process, by what they were made from.
_LOADED: dict[tuple[type | None, str], Any] = {}

#: The instances and by-value functions of this process, by what they were made from.
_LOADED: dict[tuple[type | None, str], Any] = {}


def arguments() -> tuple[list[Any], dict[str, Any]]:
    names = [name for name in INPUTS.all() if not INPUTS.is_map_list(name)]
    positional = _load(POSITIONAL) if POSITIONAL in names else []
    return positional, {name: _load(name) for name in names if not name.startswith("_")}


def construct(cls: type) -> Any:
    """The instance of a class task. A process constructs it once for the same arguments."""
    names = [name for name in INPUTS.all() if name.startswith(CONSTRUCTOR_PREFIX)]
    return _once(cls, names, lambda: _new_instance(cls, names))


def load(command: Any) -> Any:
    """What a step with this command calls: a function, or the instance of a class."""
    if command is by_value:
        command = _once(None, [FUNCTION], lambda: _load(FUNCTION))
    return construct(command) if isinstance(command, type) else command


def unload() -> None:
    """Drops all instances, so that their finalizers run while the interpreter is intact."""
    _LOADED.clear()


def _once(cls: type | None, names: list[str], create: Callable[[], Any]) -> Any:
    key = cls, _describe(names)
    if key not in _LOADED:
        _LOADED[key] = create()
    return _LOADED[key]


def _describe(names: list[str]) -> str:
    """The stored values of parameters, and of those that their expressions may refer to."""
    found: dict[str, str] = {}
    pending = list(names)
    while pending:
        if (name := pending.pop()) not in found:
            text = found[name] = repr(INPUTS.get(name))
            if values.EXPRESSION_KEY in text:
                pending += [other for other in INPUTS.all() if repr(other) in text]
    return repr(found)


def _new_instance(cls: type, names: list[str]) -> Any:
    keywords = {name.removeprefix(CONSTRUCTOR_PREFIX): name for name in names}
    positional = _load(keywords[POSITIONAL]) if POSITIONAL in keywords else []
    public = {key: _load(name) for key, name in keywords.items() if not key.startswith("_")}
    return cls(*positional, **public)


def by_value(*args: Any, **kwargs: Any) -> Any:
    """The command of a step that has `_function`."""
    return load(by_value)(*args, **kwargs)


def evaluate(value: Any) -> Any:
    """The command of a step that computes an expression for the engine, such as a map's items."""
    return value


def _load(name: str) -> Any:
    return data.load(name, is_argument=True)
