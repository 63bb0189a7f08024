"""`.map(..., stream=True)`: a map that is fed directly by a generator or by another map.

An ordinary map may get its items from a hidden step that evaluates an expression. Such a step would
wait for the whole list, so a stream refuses whatever needs one.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from dagmar.authoring import hints
from dagmar.authoring.graph import Builder, Step, has_references
from dagmar.authoring.references import Expression, Reference, Variable, hint_of, label, node_of
from dagmar.errors import PipelineError
from dagmar.files import Dir


@dataclass(frozen=True, eq=False)
class Source:
    """The list of a stream, as the step before it writes it."""

    items: Reference
    #: Keys of the map whose values are written like arguments: its `fill`, if it has one.
    arguments: dict[str, Any]

    def connect(self, builder: Builder, step: Step) -> None:
        step.keys["stream"] = True
        step.keys.update(builder.inputs(step).arguments(self.arguments))


def source_of(builder: Builder, name: str, items: Any) -> Source | None:
    """The source for `name.map(items, stream=True)`; None if all items exist from the start."""
    if not _is_computed_by_steps(builder, items):
        return None

    arguments = {}
    node = node_of(items)
    if isinstance(node, Expression) and node.operation == "fill":
        # The engine fills the gaps itself, as soon as an item has failed.
        items, _, fill = node.operands
        arguments["fill"] = _without_expressions(builder, name, fill)
        node = node_of(items)

    if not isinstance(node, Variable) or not _can_stream(node, hint_of(items)):
        raise PipelineError(
            f"`{name}.map` cannot stream `{label(items)}`; pass the whole result of a generator"
            " task or of another `.map`, or remove `stream=True`"
        )
    if node.scope is not builder.scope:
        raise PipelineError(
            f"`{name}.map` cannot stream `{label(items)}`, which comes from outside of its map,"
            " branch or block; move both calls into the same one, or remove `stream=True`"
        )
    if node.declaration is not None:
        node.declaration["type"] = "list"
        node.is_list = True
    return Source(items, arguments)


def _is_computed_by_steps(builder: Builder, items: Any) -> bool:
    node = node_of(items)
    if isinstance(node, Variable):
        # A call that a dynamic function has already started hands over its list at its end.
        return node.step is not None and not node.step.is_sent
    if isinstance(node, Expression):
        return any(_is_computed_by_steps(builder, operand) for operand in node.operands)
    return has_references(builder, items)


def _can_stream(variable: Variable, hint: Any) -> bool:
    if variable.step is None or hints.class_of(hint) is Dir:
        return False
    if variable.step.keys.get("type") == "map":
        return variable.is_list
    return variable.declaration is not None and len(variable.step.returns) == 1


def _without_expressions(builder: Builder, name: str, fill: Any) -> Any:
    """A constant or a variable, because only Python can evaluate an expression."""
    if isinstance(node_of(fill), Variable) or not has_references(builder, fill):
        return fill
    return Reference(builder.evaluate(fill, f"{name}_fill"))
