"""Calls a task of a `@pipeline`, whose `with` holds exactly its arguments (decision 0066).

Names that start with `_` are not keyword arguments:

- `_args`: the positional arguments, if they cannot all be passed by name.
- `_init_NAME`: the argument `NAME` of a class task's constructor.
- `_function`: the function or class itself, if it cannot be imported.
- Any other: a value that an expression in another argument refers to.
"""

from __future__ import annotations

from typing import Any

from dagmar.runtime import data
from dagmar.runtime.parameters import INPUTS

POSITIONAL = "_args"
CONSTRUCTOR_PREFIX = "_init_"
FUNCTION = "_function"
#: In a notebook step: the variable for each output that has another name.
OUTPUT_VARIABLES = "_outputs"


def arguments() -> tuple[list[Any], dict[str, Any]]:
    names = [name for name in INPUTS.all() if not INPUTS.is_map_list(name)]
    positional = _load(POSITIONAL) if POSITIONAL in names else []
    return positional, {name: _load(name) for name in names if not name.startswith("_")}


def construct(cls: type) -> Any:
    names = [name for name in INPUTS.all() if name.startswith(CONSTRUCTOR_PREFIX)]
    keywords = {name.removeprefix(CONSTRUCTOR_PREFIX): name for name in names}
    positional = _load(keywords[POSITIONAL]) if POSITIONAL in keywords else []
    public = {key: _load(name) for key, name in keywords.items() if not key.startswith("_")}
    return cls(*positional, **public)


def by_value(*args: Any, **kwargs: Any) -> Any:
    """The command of a step that has `_function`."""
    function = _load(FUNCTION)
    return (construct(function) if isinstance(function, type) else function)(*args, **kwargs)


def evaluate(value: Any) -> Any:
    """The command of a step that computes an expression for the engine, such as a map's items."""
    return value


def _load(name: str) -> Any:
    return data.load(name, is_argument=True)
