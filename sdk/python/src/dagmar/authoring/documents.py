"""Runs the body of a pipeline, and produces its document: parameters, steps and result."""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Mapping
from inspect import Parameter
from typing import Any

from dagmar.authoring import hints, locations, tracebacks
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
from dagmar.authoring.references import Completion, Reference, Variable
from dagmar.authoring.signatures import VARIADIC, argument_descriptions, bind
from dagmar.authoring.tasks import Arguments
from dagmar.errors import PipelineError
from dagmar.files import Dir, File
from dagmar.runtime import values

#: The engine's name for each type.
KINDS: dict[type | None, str] = {
    bool: "boolean",
    int: "integer",
    float: "number",
    str: "text",
    list: "list",
    dict: "object",
    File: "file",
    Dir: "dir",
}

#: The options that belong to a run, and have no effect in a nested pipeline.
_RUN_OPTIONS = ("name", "description", "schedule", "time_limit", "fail_fast")


def define(
    pipeline: PipelineFunction[..., Any], arguments: Mapping[str, Any], inline: bool
) -> Definition:
    builder = Builder(
        objects_directory(), locations.search_path(), functions={} if inline else None
    )
    line = locations.definition_line(pipeline.function)
    declarations, parameters = tracebacks.build(
        builder, lambda: _parameters(builder, pipeline, arguments), locations.calling_line()
    )
    result = tracebacks.build(builder, lambda: _run_body(builder, pipeline), line)
    for name, value in builder.constants.items():
        declarations[name] = {"type": "any", "default": value}
    options = {"name": pipeline.name, "description": summary(pipeline), **pipeline._options}
    document = {
        locations.LOCATION_KEY: line,
        **constant_options({key: options[key] for key in _RUN_OPTIONS if options.get(key)}),
        **({"parameters": declarations} if declarations else {}),
        **builder.document(),
        "result": result,
    }
    file, name = _file_of(pipeline), importable_name(pipeline)
    functions = {} if builder.functions is None else builder.functions
    return Definition(document, parameters, file and locations.relative(file), name, functions)


def importable_name(pipeline: PipelineFunction[..., Any]) -> str:
    """The name by which the CLI can load a pipeline from its file, if any."""
    is_importable = _file_of(pipeline) and locations.find_by_name(pipeline) is pipeline
    return pipeline.__qualname__ if is_importable else ""


def _file_of(pipeline: PipelineFunction[..., Any]) -> str:
    return getattr(sys.modules.get(pipeline.__module__), "__file__", None) or ""


def _parameters(
    builder: Builder, pipeline: PipelineFunction[..., Any], arguments: Mapping[str, Any]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """The declarations of a pipeline's parameters, and its encoded arguments."""
    declared = list(pipeline.signature.parameters.values())
    for parameter in declared:
        if parameter.kind in VARIADIC or not parameter.name.isascii() or parameter.name[0] == "_":
            raise PipelineError(
                f"`{pipeline.name}` cannot take `{str(parameter).partition(':')[0]}`: each"
                " parameter of a run needs a name of its own, in ASCII and without a leading `_`"
            )
    by_keyword = inspect.Signature([it.replace(kind=it.KEYWORD_ONLY) for it in declared])
    given = bind(pipeline.name, by_keyword, (), arguments, partial=True).arguments
    descriptions = argument_descriptions(pipeline.__doc__)
    declarations, encoded = {}, {}
    for parameter in declared:
        name, known = parameter.name, {}
        if parameter.default is not parameter.empty:
            known["default"] = hints.with_data_paths(parameter.default, parameter.annotation)
        if name in given:
            known["argument"] = given[name]
        kind, known = _encode_parameter(builder.encoder(), parameter, known)
        if name in given:
            encoded[name] = known.pop("argument")
        description = {"description": descriptions[name]} if name in descriptions else {}
        declarations[name] = {"type": kind, **known, **description}
    return declarations, encoded


def _encode_parameter(
    encoder: Inputs, parameter: Parameter, known: dict[str, Any]
) -> tuple[str, dict[str, Any]]:
    """The engine's type for a parameter, and its known values in encoded form."""
    cls = hints.class_of(parameter.annotation)
    if cls in (File, Dir) and all(type(value) is cls for value in known.values()):
        return KINDS[cls], {key: os.fspath(value) for key, value in known.items()}
    encoded = {}
    for key, value in known.items():
        if cls is list and value is not None:
            # The elements of an array would each be pickled.
            items = value.tolist() if getattr(value, "ndim", None) == 1 else value
            encoded[key] = encoder.encode_items(items, parameter.name)
        else:
            encoded[key] = encoder.encode(value, parameter.name)
    if parameter.annotation is Any and type(parameter.default) in (bool, int, float, str):
        cls = type(parameter.default)
    # For the engine, `None` and `float("inf")` are not numbers.
    classes = (int, float) if cls is float else (cls,)
    fits = all(type(value) in classes for value in encoded.values())
    return KINDS.get(cls, "any") if fits else "any", encoded


def _run_body(builder: Builder, pipeline: PipelineFunction[..., Any]) -> Any:
    """Adds the steps of the top-level pipeline, and returns its encoded result."""
    signature = pipeline.signature
    builder.variables.taken.update(signature.parameters)
    bound = signature.bind_partial()
    for name, parameter in signature.parameters.items():
        hint = parameter.annotation
        variable = Variable(name, builder.root, is_list=hints.class_of(hint) is list)
        variable.has_none_default = parameter.default is None
        bound.arguments[name] = Reference(variable, hint)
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
            " without `await`"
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
    return Reference(Completion(regular), hints.NONE) if result is None else result
