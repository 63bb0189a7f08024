"""The two steps of a `@dynamic` call: one runs the function, and a section runs what it calls."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from dagmar.authoring import locations, steps, tracebacks
from dagmar.authoring.graph import Builder, constant_options
from dagmar.authoring.references import Reference, Variable
from dagmar.authoring.tasks import Arguments, TaskFunction
from dagmar.errors import PipelineError

#: The options that make sense only for the tasks that a dynamic function calls.
_TASK_ONLY_OPTIONS = ("concurrency", "nodes")


def add_dynamic(builder: Builder, task: TaskFunction[..., Any], arguments: Arguments) -> Reference:
    for option in task._options.keys() & _TASK_ONLY_OPTIONS:
        raise PipelineError(
            f"the dynamic function `{task.name}` cannot have `{option}`; set it on the tasks that"
            " it calls"
        )

    # The `key` of a pipeline identifies this call, but not the calls that the function makes.
    defaults = {name: value for name, value in builder.defaults.items() if name != "key"}
    output = builder.variable_name(task.name)
    context = {
        "output": output,
        "defaults": constant_options(defaults),
        "search_path": list(builder.search_path),
    }
    expansion = Expansion(task.function, builder.functions)
    step = steps.add_task_step(builder, task, arguments, expansion, {"dagmar_section": context})
    for option in _TASK_ONLY_OPTIONS:
        step.keys.pop(option, None)
    document = builder.declare_output(step, f"_{output}_document")
    builder.declare_output(step, output)
    section = builder.add_bare_step(f"{step.name}_steps", {"type": "section", "calls": True})
    section.base_name = f"{step.base_name}_steps"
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
        from dagmar.awaiting.function import Encoded, RunningFunction

        running = RunningFunction(dagmar_section, self.functions)
        result = tracebacks.build(
            running,
            lambda: running.run(self.function, *args, **kwargs),
            locations.definition_line(self.function),
        )
        # The steps of a function that has waited have already run, as calls.
        document = None if running.has_waited else running.adapted(running.document())
        return Encoded(document), result
