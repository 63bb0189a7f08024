"""What the client needs in order to run a `@pipeline`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class Definition:
    #: The equivalent pipeline file. Its `result` is the encoded value that the pipeline returns.
    document: dict[str, Any]
    #: The encoded arguments of the run, by name.
    parameters: dict[str, Any]
    #: The file that defines the pipeline; "" in a notebook.
    file: str
    #: The pipeline's name in that file; "" if it cannot be imported from there.
    name: str
    #: For an inline run: the functions and classes that steps call, by their `command`.
    functions: dict[str, Callable[..., Any]]
    #: The functions and classes of the tasks that the pipeline has called.
    tasks: list[Callable[..., Any]]
