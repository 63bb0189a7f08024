"""Says whether the running code is the body of a pipeline."""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING

from dagmar.errors import PipelineError

if TYPE_CHECKING:
    from dagmar.authoring.graph import Builder

#: The builder to which calls of tasks add steps. Without one, tasks are plain functions.
BUILDER: ContextVar[Builder | None] = ContextVar("dagmar_builder", default=None)


def required_builder(form: str) -> Builder:
    """The builder, for a form that has no equivalent in plain Python."""
    builder = BUILDER.get()
    if builder is None:
        raise PipelineError(
            f"`{form}` needs the engine; use it in a `@dg.pipeline`, and start that with `.run()`"
            " or `.run(inline=True)`"
        )
    return builder
