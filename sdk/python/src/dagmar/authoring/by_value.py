"""Functions that a step cannot import."""

from __future__ import annotations

from typing import Any

from dagmar.errors import PipelineError
from dagmar.runtime import by_value


def wrap(function: Any) -> object:
    """The value whose encoding carries a function, a class or any other callable to a step."""
    name = getattr(function, "__qualname__", "")
    # An instance, or a method of one, needs nothing but `pickle` if its class can be imported.
    is_definition = name and not hasattr(function, "__self__")
    if is_definition and not by_value.is_available():
        raise PipelineError(f"a step cannot import `{name}`; {by_value.INSTALL_ADVICE}")
    return function
