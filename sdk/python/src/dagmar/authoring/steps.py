"""Turns the call of a task into a step."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from dagmar.authoring import by_value, hints, locations, settings
from dagmar.authoring.graph import Builder, Step, check_positions, python_keys
from dagmar.authoring.options import summary
from dagmar.authoring.pipelines import NOT_A_VALUE, PipelineFunction
from dagmar.authoring.references import Completion, Reference
from dagmar.authoring.run_results import RunResult
from dagmar.authoring.signatures import bind, method_signature, signature_of
from dagmar.authoring.tasks import Arguments, TaskFunction
from dagmar.errors import PipelineError
from dagmar.runtime import calls

_BY_VALUE = f"{calls.__name__}:{calls.by_value.__name__}"

#: The module in the commands of an inline run for functions that cannot be imported.
_INLINE_MODULE = "dagmar_inline"


@dataclass(frozen=True)
class Callee:
    """What all calls of a task have in common."""

    #: Keeps the identity by which it is looked up from being reused.
    function: Callable[..., Any]
    signature: inspect.Signature
    #: The type of the value that the step stores.
    result: Any
    #: None if the function must travel by value.
    command: str | None


def describe(builder: Builder, task: TaskFunction[..., Any]) -> Callee:
    key = type(task), id(task.function)
    if key not in builder.callees:
        signature = call_signature(task)
        result = _result_type(task, signature.return_annotation)
        builder.callees[key] = Callee(task.function, signature, result, _command(builder, task))
    callee: Callee = builder.callees[key]
    return callee


def call_signature(task: TaskFunction[..., Any]) -> inspect.Signature:
    cls = task.function
    if not isinstance(cls, type):
        return signature_of(cls)
    if not any("__call__" in vars(base) for base in cls.__mro__):
        raise PipelineError(f"the class `{cls.__name__}` needs a method `__call__` to be a task")
    return method_signature(cls, "__call__")


def _result_type(task: TaskFunction[..., Any], annotation: Any) -> Any:
    if hints.class_of(annotation) is PipelineFunction:
        raise PipelineError(NOT_A_VALUE)
    function = task.function
    function = inspect.unwrap(function.__call__ if isinstance(function, type) else function)
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        return hints.list_of(hints.item(annotation))
    return annotation


def _command(builder: Builder, task: TaskFunction[..., Any]) -> str | None:
    found = locations.find_by_name(task.function)
    if locations.unwrap_task(found) == task.dagmar_function:
        try:
            command = locations.import_path(found)
        except PipelineError:
            pass
        else:
            root = locations.external_root(found.__module__)
            if root and root not in builder.search_path:
                builder.search_path = [root, *builder.search_path]
            if builder.functions is None:
                _check_settings(builder, task)
            return command
    # Only a pickle can replace the references in a closure with their values.
    if builder.functions is None or _captures_references(task.function):
        return None
    return f"{_INLINE_MODULE}:function_{id(task.function)}"


def _check_settings(builder: Builder, task: TaskFunction[..., Any]) -> None:
    if builder.settings is None:
        # A dynamic function checks its own changes, in `check_imported_task`.
        builder.settings = settings.SettingsCheck(None if builder.is_dynamic else builder.body)
    builder.settings.check(task)


def _captures_references(function: Any) -> bool:
    captured = [*(getattr(function, "__defaults__", None) or ())]
    for cell in getattr(function, "__closure__", None) or ():
        try:
            captured.append(cell.cell_contents)
        except ValueError:
            continue
    return any(map(_contains_reference, captured))


def _contains_reference(value: object) -> bool:
    if isinstance(value, (list, tuple, dict)):
        return any(map(_contains_reference, value.values() if isinstance(value, dict) else value))
    return isinstance(value, Reference)


def add_call(
    builder: Builder, task: TaskFunction[..., Any], arguments: Arguments, *, is_item: bool = False
) -> Reference:
    """Adds the step for a call. An item of a map has exactly one output, which the map collects."""
    step = add_task_step(builder, task, arguments, task.dagmar_function)
    hint = describe(builder, task).result
    if hint is hints.NONE and not is_item:
        return Reference(Completion([step]), hint)
    output = builder.declare_output(step, builder.variable_name(task.name))
    parts = hints.elements(hint) if hints.class_of(hint) is tuple else None
    if parts is not None and len(parts) > 1 and not is_item:
        return Reference(builder.split(output, parts), hint)
    return Reference(output, hint)


def add_task_step(
    builder: Builder,
    task: TaskFunction[..., Any],
    arguments: Arguments,
    function: Callable[..., Any],
    extra: Mapping[str, Any] | None = None,
) -> Step:
    """Adds a step without outputs that calls `function` with the task's arguments and `extra`."""
    callee = describe(builder, task)
    bound = bind(task.name, callee.signature, *arguments)
    for name, parameter in callee.signature.parameters.items():
        # Python would pass this default as it is, instead of the result that it stands for.
        if isinstance(parameter.default, RunResult) and name not in bound.arguments:
            bound.arguments[name] = parameter.default.in_pipeline()
    check_positions(task.name, [*arguments[0], *arguments[1].values()])
    # A wrapper may look for its arguments in the positions in which they were written.
    positions = len(arguments[0]) if hasattr(task.function, "__wrapped__") else 0
    named, constructor = _by_name(bound, positions), constructor_arguments(builder, task)
    hidden = dict(extra or {})
    if callee.command is None:
        hidden[calls.FUNCTION] = by_value.wrap(function)
    else:
        builder.check_imported_task(task)
    if builder.functions is not None:
        builder.functions[callee.command or _BY_VALUE] = (
            function if callee.command else calls.by_value
        )

    options = {"description": summary(task.function) or None, **task._options}
    after = options.pop("after", None)
    options.pop("name", None)
    keys = {**python_keys(callee.command or _BY_VALUE), **builder.task_keys(options)}
    if keys.get("concurrency") is not None:
        called = task.function.__call__ if isinstance(task.function, type) else task.function
        # Other callables may return a coroutine without showing it, so the step checks those.
        if inspect.isfunction(called) and not calls.is_asynchronous(called):
            raise PipelineError(calls.not_asynchronous(task.name))
    elif isinstance(task.function, type) and keys.setdefault("reuse", True):
        for option in filter(keys.get, ("exclusive", "mutex")):
            raise PipelineError(
                f"`{option}` needs a new process for each call, so the class `{task.name}` would be"
                f" constructed again each time; add `reuse=False` to accept that, or remove"
                f" `{option}` and limit concurrency with `resources` or `max_parallel`"
            )
    step = builder.add_step(task.name, keys, after)
    inputs = builder.inputs(step)
    # A process keeps the function and the instance, so their entries must not depend on the call's.
    step.keys["with"] = {
        **inputs.call_arguments(constructor, calls.CONSTRUCTOR_PREFIX),
        **inputs.arguments(hidden),
        **inputs.call_arguments(named),
    }
    return step


def constructor_arguments(builder: Builder, task: TaskFunction[..., Any]) -> dict[str, Any]:
    """The entries of `with` from which a step constructs a class task."""
    if task._constructor is None or not isinstance(task.function, type):
        return {}
    key = "__init__", task.function
    if key not in builder.callees:
        builder.callees[key] = method_signature(task.function, "__init__")
    named = _by_name(bind(task.function.__name__, builder.callees[key], *task._constructor))
    return {calls.CONSTRUCTOR_PREFIX + name: value for name, value in named.items()}


def _by_name(bound: inspect.BoundArguments, positions: int = 0) -> dict[str, Any]:
    """The arguments as `calls` expects them. At least `positions` of them stay positional."""
    parameters = list(bound.signature.parameters.values())
    args = bound.args
    for index, parameter in enumerate(parameters[: len(args)]):
        if parameter.kind is parameter.VAR_POSITIONAL:
            positions = len(args)
        elif parameter.kind is parameter.POSITIONAL_ONLY or parameter.name.startswith("_"):
            positions = max(positions, index + 1)
    names = [parameter.name for parameter in parameters]
    named = {**dict(zip(names[positions:], args[positions:])), **bound.kwargs}
    for name in named:
        if name.startswith("_"):
            raise PipelineError(f"a task cannot take the keyword `{name}`; remove its leading `_`")

    # The engine sorts parameters by name.
    if parameters and parameters[-1].kind is parameters[-1].VAR_KEYWORD:
        keywords = list(bound.arguments.get(parameters[-1].name, ()))
        if keywords != sorted(keywords):
            named[calls.KEYWORD_ORDER] = keywords
    return {calls.POSITIONAL: list(args[:positions]), **named} if positions else named
