"""Steps that hold no CPU while they wait: for a time, a condition or a deployed pipeline."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import TYPE_CHECKING, Any, cast

from dagmar.authoring import hints
from dagmar.authoring.context import one_call, required_builder
from dagmar.authoring.graph import Builder, constant_options, has_references
from dagmar.authoring.options import StepOptions, check_options, merge
from dagmar.authoring.parameters import unparsed
from dagmar.authoring.pipelines import PipelineFunction
from dagmar.authoring.references import Completion, Reference, Variable, computed, node_of
from dagmar.authoring.signatures import bind
from dagmar.errors import PipelineError
from dagmar.runtime.values import to_text

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack

    from dagmar.authoring.options import Duration

#: The defaults of a pipeline that also apply to a polled command.
_POLL_DEFAULTS = (
    *("env", "pass_env", "secrets", "python", "working_dir", "requires"),
    *("container", "mounts", "registry_credentials"),
)


@one_call
def wait(
    duration: Duration | None = None,
    /,
    *,
    at: datetime | str | None = None,
    until: str | None = None,
    every: Duration | None = None,
    timeout: Duration | None = None,
    name: str = "wait",
    after: object = None,
    **inputs: Any,
) -> object:
    """Waits for a `duration`, for the time `at`, or `until` a shell command succeeds.

    The command runs at the interval `every` until `timeout`, and receives the other keywords as
    variables. Pass the result to the `after` of the steps that must wait.
    """
    builder = required_builder("dg.wait")
    if isinstance(cast("object", duration), (list, tuple, set)):
        raise PipelineError(
            "`dg.wait` waits for a time or a condition, not for calls. To take calls as they end,"
            " write `for call in asyncio.as_completed(calls): value = await call` in an `async def`"
            " with `@dg.dynamic`"
        )
    if sum(condition is not None for condition in (duration, at, until)) != 1:
        raise PipelineError("`dg.wait` takes exactly one of a duration, `at` and `until`")
    if inputs and until is None:
        raise PipelineError(
            f"`dg.wait` has no option `{next(iter(inputs))}`; only the command in `until` receives"
            " other keywords"
        )
    keys = {"type": "wait", "for": duration, "until": until, "every": every, "timeout": timeout}
    keys = constant_options(merge({}, keys))
    if until is not None:
        defaults = builder.task_keys({})
        keys.update({key: defaults[key] for key in _POLL_DEFAULTS if key in defaults})
    if isinstance(at, datetime) and at.utcoffset() is None:
        raise PipelineError("`at` needs a time zone, such as `tzinfo=datetime.timezone.utc`")
    time = _as_text(builder, f"{name}_at", at)
    arguments = {key: _as_text(builder, f"{name}_{key}", value) for key, value in inputs.items()}
    step = builder.add_step(name, keys, after)
    if isinstance(node := node_of(time), Variable):
        step.keys["at"] = f"${{{step.use(node)}}}"
    elif time is not None:
        step.keys["at"] = time
    if until is not None:
        step.keys["with"] = builder.inputs(step).arguments(arguments)
    return Reference(Completion([step]), hints.NONE)


class RunPipeline:
    def __init__(self, options: Mapping[str, Any]) -> None:
        self._options = options

    def options(self, **options: Unpack[StepOptions]) -> Self:
        """The same kind of step with another name, or after other steps."""
        check_options("`dg.run_pipeline.options`", options, StepOptions)
        return type(self)(merge(self._options, options))

    @one_call
    def __call__(self, pipeline: PipelineFunction[..., Any] | str, /, **parameters: Any) -> Any:
        """Starts a deployed pipeline as a child run with these parameters, and returns its result.

        The step fails if the child does, and the child is cancelled with its parent. To add the
        steps of a pipeline to this run instead, call it.
        """
        builder, options = required_builder("dg.run_pipeline"), dict(self._options)
        hint: Any = Any
        if isinstance(pipeline, PipelineFunction):
            hint = pipeline.signature.return_annotation
            bind(pipeline.name, pipeline.signature, (), parameters, partial=True)
            pipeline = pipeline.name
        name, after = options.pop("name", None), options.pop("after", None)
        keys = constant_options({"type": "run", "pipeline": pipeline, **options})
        name = name or pipeline
        arguments = {key: _as_text(builder, f"{name}_{key}", it) for key, it in parameters.items()}
        step = builder.add_step(name, keys, after)
        if arguments:
            step.keys["with"] = builder.inputs(step).arguments(arguments)
        if hint is hints.NONE:
            return Reference(Completion([step]), hint)
        output = step.optional_output = builder.variable_name(f"{name}_result")
        return Reference(Variable(output, step.scope, step, is_on_demand=True), hint)


def _as_text(builder: Builder, name: str, value: object) -> object:
    """A constant or a variable, in which a date, a time or a member of an enum is text."""
    value = unparsed(value)
    if not has_references(builder, value):
        return to_text(value)
    node = node_of(value)
    if isinstance(value, Reference) and isinstance(node, Variable):
        is_input = node.scope is builder.root and node.step is None
        if is_input or hints.class_of(value._hint) in (str, int, float, bool):
            return value
    return Reference(builder.evaluate(computed("text", value), name))


run_pipeline = RunPipeline({})
# `help` shows the docstring of the class for an instance.
RunPipeline.__doc__ = RunPipeline.__call__.__doc__
