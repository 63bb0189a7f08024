"""The two steps of a `@dynamic` call: one generates a document, and a section runs it."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from dagmar.authoring import locations, steps, tracebacks
from dagmar.authoring.graph import Builder, constant_options, has_references
from dagmar.authoring.references import Reference, Variable
from dagmar.authoring.tasks import Arguments, TaskFunction
from dagmar.runtime import data
from dagmar.runtime.values import Encoder, Link


def add_dynamic(builder: Builder, task: TaskFunction[..., Any], arguments: Arguments) -> Reference:
    output = builder.variable_name(task.name)
    context = {
        "output": output,
        "defaults": constant_options(builder.defaults),
        "search_path": list(builder.search_path),
    }
    expansion = Expansion(task.function, builder.functions)
    step = steps.add_task_step(builder, task, arguments, expansion, {"dagmar_section": context})
    document = builder.declare_output(step, f"_{output}_document")
    builder.declare_output(step, output)
    section = builder.add_bare_step(f"{step.name}_steps", {"type": "section"})
    section.keys["from"] = section.use(document)
    return Reference(Variable(output, section.scope, section), steps.describe(builder, task).result)


@dataclass(frozen=True)
class Expansion:
    """What the step of a dynamic function calls."""

    function: Callable[..., Any]
    #: Of an inline run, which finds the functions of the generated steps there.
    functions: dict[str, Callable[..., Any]] | None = field(default=None, compare=False)

    def __call__(
        self, *args: Any, dagmar_section: dict[str, Any], **kwargs: Any
    ) -> tuple[Any, Any]:
        """Returns the document, and the result unless a step of the document overwrites it."""
        output = dagmar_section["output"]
        builder = Builder(
            data.private_directory("objects"),
            dagmar_section["search_path"],
            functions=self.functions,
            # A hash keeps the names short in a recursion.
            prefix=f"_{hashlib.sha256(output.encode()).hexdigest()[:8]}_",
        )
        builder.defaults = dagmar_section["defaults"]

        def run_body() -> Any:
            result = builder.trace(self.function, *args, **kwargs)
            if not has_references(builder, result):
                return result
            builder.export(result, output, none_if_skipped=False)
            return None

        result = tracebacks.build(builder, run_body, locations.definition_line(self.function))
        return _Encoded(builder.document()), result


@dataclass(frozen=True)
class _Encoded(Link):
    """JSON in which values are already encoded."""

    json: Any

    def _encode(self, encoder: Encoder) -> Any:
        return self.json
