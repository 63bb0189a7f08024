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
from dagmar.authoring.graph import Builder, Inputs, Step, constant_options, objects_directory
from dagmar.authoring.options import merge, summary
from dagmar.authoring.pipelines import PipelineFunction
from dagmar.authoring.references import Completion, Node, Reference, Variable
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

#: The classes of the encoded values that the engine accepts for a type, if not only that type.
_ENCODINGS: dict[type | None, tuple[type, ...]] = {float: (int, float), File: (str,), Dir: (str,)}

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
        **({} if result is None else {"result": result}),
    }
    file = getattr(sys.modules.get(pipeline.__module__), "__file__", None) or ""
    is_importable = file and locations.find_by_name(pipeline) is pipeline
    name = pipeline.__qualname__ if is_importable else ""
    functions = {} if builder.functions is None else builder.functions
    return Definition(document, parameters, file and locations.relative(file), name, functions)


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
    encoder = Inputs(builder, Step("", builder.root))
    declarations, encoded = {}, {}
    for parameter in declared:
        name, cls = parameter.name, _parameter_class(parameter)
        declaration: dict[str, Any] = {}
        if parameter.default is not parameter.empty:
            default = hints.with_data_paths(parameter.default, parameter.annotation)
            declaration["default"] = _encode_parameter(encoder, parameter, default)
        examples = list(declaration.values())
        if name in given:
            encoded[name] = _encode_parameter(encoder, parameter, given[name])
            examples.append(encoded[name])
        # `float("inf")` and `None` are not numbers for the engine.
        fits = all(type(example) in _ENCODINGS.get(cls, (cls,)) for example in examples)
        if not fits and name in given and _is_data(parameter, given[name]):
            encoded[name] = encoder.encode(given[name], name)
        if not fits and _is_data(parameter, default := parameter.default):
            declaration["default"] = encoder.encode(default, name)
        if name in descriptions:
            declaration["description"] = descriptions[name]
        declarations[name] = {"type": KINDS.get(cls, "any") if fits else "any", **declaration}
    return declarations, encoded


def _parameter_class(parameter: Parameter) -> type | None:
    if parameter.annotation is Any and type(parameter.default) in (bool, int, float, str):
        return type(parameter.default)
    return hints.class_of(parameter.annotation)


def _is_data(parameter: Parameter, value: object) -> bool:
    return hints.class_of(parameter.annotation) in (File, Dir) and isinstance(value, (File, Dir))


def _encode_parameter(encoder: Inputs, parameter: Parameter, value: Any) -> Any:
    if _is_data(parameter, value):
        return os.fspath(value)
    if hints.class_of(parameter.annotation) is list and value is not None:
        # The elements of an array would each be pickled.
        items = value.tolist() if getattr(value, "ndim", None) == 1 else value
        return encoder.encode_items(items, parameter.name)
    return encoder.encode(value, parameter.name)


def _run_body(builder: Builder, pipeline: PipelineFunction[..., Any]) -> Any:
    """Adds the steps of the top-level pipeline, and returns its encoded result."""
    signature = pipeline.signature
    builder.variables.taken.update(signature.parameters)
    bound = signature.bind_partial()
    for name, parameter in signature.parameters.items():
        hint = parameter.annotation
        variable = Variable(name, builder.root, is_list=hints.class_of(hint) is list)
        bound.arguments[name] = Reference(variable, hint)
    builder.defaults = _task_defaults(pipeline)
    result = _trace(builder, pipeline, bound)
    if not builder.root.steps:
        raise PipelineError(f"`{pipeline.name}` calls no task; add `@dg.task` to its functions")
    encoded = _ResultEncoder(builder).encode(result, "result")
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
    """Refers to the final parameters of the run. A reference whose step was skipped is None."""

    def __init__(self, builder: Builder) -> None:
        super().__init__(builder, Step("result", builder.root))
        self._is_operand = False

    def alias(self, variable: str) -> str:
        return variable

    def encode_node(self, node: Node) -> Any:
        if self._is_operand or isinstance(node, Completion):
            return super().encode_node(node)
        self._is_operand, self._step.is_skippable = True, False
        encoded = super().encode_node(node)
        self._is_operand = False
        return values.expression("optional", encoded) if self._step.is_skippable else encoded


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
