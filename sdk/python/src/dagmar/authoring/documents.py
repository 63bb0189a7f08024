"""Runs the body of a pipeline, and produces its document: parameters, steps and result."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Mapping
from typing import Any

from dagmar.authoring import hints, locations, parameters, tracebacks
from dagmar.authoring.definition import Definition
from dagmar.authoring.graph import (
    Builder,
    Inputs,
    Step,
    constant_options,
    has_references,
    objects_directory,
)
from dagmar.authoring.options import merge, summary
from dagmar.authoring.pipelines import PipelineFunction
from dagmar.authoring.references import Completion, Reference
from dagmar.authoring.run_results import RunResult
from dagmar.authoring.signatures import bind
from dagmar.authoring.steps import Callee
from dagmar.authoring.tasks import Arguments
from dagmar.errors import PipelineError
from dagmar.runtime import values

#: The options that belong to a run, and have no effect in a nested pipeline.
_RUN_OPTIONS = (
    *("name", "description", "time_limit", "fail_fast"),
    *("partition", "on", "refresh", "max_runs", "deadline", "notify"),
)
#: `pass_env` is also a default of tasks, but only the top level reaches generated steps.
_TOP_LEVEL_KEYS = (*_RUN_OPTIONS, "pass_env")


def define(
    pipeline: PipelineFunction[..., Any], arguments: Mapping[str, Any], inline: bool
) -> Definition:
    builder = Builder(
        objects_directory(), locations.search_path(), functions={} if inline else None
    )
    line = locations.definition_line(pipeline.function)
    declarations, encoded = tracebacks.build(
        builder, lambda: parameters.declare(builder, pipeline, arguments), locations.calling_line()
    )
    result = tracebacks.build(builder, lambda: _run_body(builder, pipeline), line)
    for name, value in builder.constants.items():
        declarations[name] = {"type": "any", "default": value}
    options = {"name": pipeline.name, "description": summary(pipeline), **pipeline._options}
    document = {
        locations.LOCATION_KEY: line,
        **constant_options(
            {key: options[key] for key in _TOP_LEVEL_KEYS if options.get(key, "") != ""}
        ),
        **({"parameters": declarations} if declarations else {}),
        **builder.document(),
        "result": result,
    }
    file, name = _file_of(pipeline), importable_name(pipeline)
    functions = {} if builder.functions is None else builder.functions
    tasks = [it.function for it in builder.callees.values() if isinstance(it, Callee)]
    return Definition(document, encoded, file and locations.relative(file), name, functions, tasks)


def importable_name(pipeline: PipelineFunction[..., Any]) -> str:
    """The name by which the CLI can load a pipeline from its file, if any."""
    is_importable = _file_of(pipeline) and locations.find_by_name(pipeline) is pipeline._definition
    return pipeline.__qualname__ if is_importable else ""


def _file_of(pipeline: PipelineFunction[..., Any]) -> str:
    return getattr(sys.modules.get(pipeline.__module__), "__file__", None) or ""


def _run_body(builder: Builder, pipeline: PipelineFunction[..., Any]) -> Any:
    """Adds the steps of the top-level pipeline, and returns its encoded result."""
    bound = pipeline.signature.bind_partial()
    bound.arguments.update(parameters.references(builder, pipeline))
    builder.defaults = _task_defaults(pipeline)
    result = _trace(builder, pipeline, bound)
    if not builder.root.steps:
        raise PipelineError(f"`{pipeline.name}` calls no task; add `@dg.task` to its functions")
    encoded = _ResultEncoder(builder, Step("result", builder.root)).encode(result, "result")
    constant = builder.constant(encoded)
    return values.expression("parameter", constant) if constant else encoded


def _trace(
    builder: Builder, pipeline: PipelineFunction[..., Any], bound: inspect.BoundArguments
) -> Any:
    function = pipeline.function
    if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
        raise PipelineError(
            f"the pipeline `{pipeline.name}` must be a plain `def`; it calls asynchronous tasks"
            " without `await`. To wait for their results, call a function with `@dg.dynamic`"
        )
    return builder.trace(function, *bound.args, **bound.kwargs)


def _task_defaults(pipeline: PipelineFunction[..., Any]) -> dict[str, Any]:
    options = pipeline._options
    return {key: options[key] for key in options if key not in (*_RUN_OPTIONS, "after")}


class _ResultEncoder(Inputs):
    """Refers to the final parameters of the run by their own names."""

    def encode(self, value: object, name: str) -> Any:
        # The CLI cannot show references that are inside of a pickle.
        if type(value) is tuple and has_references(self._builder, value):
            return values.expression("tuple", *self.encode_items(value, name))
        return super().encode(value, name)

    def alias(self, variable: str) -> str:
        return variable


def add_nested(builder: Builder, pipeline: PipelineFunction[..., Any], arguments: Arguments) -> Any:
    """Adds the steps of a pipeline to the current scope, and returns what its body returns."""
    bound = bind(pipeline.name, pipeline.signature, *arguments)
    for name, parameter in bound.signature.parameters.items():
        if name not in bound.arguments and parameter.default is not parameter.empty:
            bound.arguments[name] = hints.with_data_paths(parameter.default, parameter.annotation)
        if isinstance(bound.arguments.get(name), RunResult):
            bound.arguments[name] = bound.arguments[name].in_pipeline()
    scope, outer_defaults, start = builder.scope, builder.defaults, len(builder.scope.steps)
    builder.defaults = merge(outer_defaults, _task_defaults(pipeline))
    scope.after.append(pipeline._options.get("after"))
    try:
        result = _trace(builder, pipeline, bound)
    finally:
        builder.defaults = outer_defaults
        scope.after.pop()
    regular = [step for step in scope.steps[start:] if not (step.is_finalizer or step.is_covered)]
    for step in scope.steps[start:]:
        # Its finalizers wait only for its own steps, and react only to their failures.
        if step.is_finalizer and regular:
            step.keys.setdefault("needs", list({**step.needs, **{it.name: it for it in regular}}))
    if result is None:
        return Reference(Completion(regular), hints.NONE)
    return builder.pipeline_result(result, regular)
