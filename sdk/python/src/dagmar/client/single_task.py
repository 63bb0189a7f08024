"""The pipeline that `dagmar run flow.py:fit` stands for if `fit` is a task.

`fit.run()` starts it if that is a dynamic function.
"""

from __future__ import annotations

import inspect
from collections.abc import Collection, Iterable, Mapping
from datetime import date
from enum import Enum
from inspect import Parameter, Signature
from pathlib import PurePath
from typing import Any

from dagmar.authoring import steps, tasks
from dagmar.authoring.pipelines import PipelineFunction
from dagmar.authoring.signatures import VARIADIC, method_signature
from dagmar.authoring.tasks import TaskFunction

#: The defaults that a run records. Any other stays with the function, because a copy of a
#: sentinel or of a connection is not the same.
_RECORDED_DEFAULTS = (type(None), int, float, str, list, tuple, dict, date, Enum, PurePath)


def is_task(value: object) -> bool:
    return isinstance(value, TaskFunction) or tasks.class_of_task(value) is not None


class TaskPipeline(PipelineFunction[..., Any]):
    """A pipeline that takes the arguments of a task, calls it, and returns its result."""

    def __init__(self, task: Any, given: Collection[str]) -> None:
        """`given` names the parameters for which the run has values."""
        call = _Call(task)
        # Steps and errors take their location from this frame, so it gets that of the task.
        body: Any = lambda **arguments: call(arguments)  # noqa: E731
        if (code := getattr(inspect.unwrap(call.function), "__code__", None)) is not None:
            body.__code__ = body.__code__.replace(
                co_name="<task>", co_filename=code.co_filename, co_firstlineno=code.co_firstlineno
            )
        body.__name__ = call.name
        body.__doc__ = call.docstring
        body.__signature__ = Signature(call.parameters(given))
        super().__init__(body, {})

        # A retry finds the task again by these names.
        self.__module__ = task.__module__
        self.__qualname__ = getattr(task, "__qualname__", call.name)
        self._task, self.given = task, given

    @property
    def _definition(self) -> Any:
        return self._task


class _Call:
    """Calls a task with the parameters that have the names of its arguments."""

    def __init__(self, task: Any) -> None:
        cls = tasks.class_of_task(task)
        described: TaskFunction[..., Any] = task if cls is None else TaskFunction(cls, {})
        self.name = described.name
        self.docstring = inspect.getdoc(described.function)
        self.function = described.function if cls is None else cls.__call__
        self._task = task
        self._signature = unbound_signature(described)
        self._constructor = None if cls is None else method_signature(cls, "__init__")

    def parameters(self, given: Collection[str]) -> list[Parameter]:
        declared = list(self._signature.parameters.values())
        if self._constructor is not None:
            declared = [*self._constructor.parameters.values(), *declared]

        found: dict[str, Parameter] = {}
        for parameter in declared:
            if parameter.kind in VARIADIC:
                continue
            is_required = parameter.default is parameter.empty
            if is_required or parameter.name in given or _records_default(parameter, declared):
                found[parameter.name] = parameter.replace(kind=Parameter.KEYWORD_ONLY)

        if _takes_any_keyword(declared):
            for name in sorted(given):
                if not name.startswith("_"):
                    found.setdefault(name, Parameter(name, Parameter.KEYWORD_ONLY))
        return list(found.values())

    def __call__(self, values: Mapping[str, Any]) -> Any:
        if self._constructor is None:
            return _call(self._task, self._signature, values, ())
        instance = _call(self._task, self._constructor, values, self._signature.parameters)
        return _call(instance, self._signature, values, self._constructor.parameters)


def unbound_signature(task: TaskFunction[..., Any]) -> Signature:
    """What is left to pass after `functools.partial`."""
    signature = steps.call_signature(task)
    args, kwargs = task._bound
    bound = signature.bind_partial(*args, **kwargs).arguments
    return Signature([it for name, it in signature.parameters.items() if name not in bound])


def _records_default(parameter: Parameter, declared: Iterable[Parameter]) -> bool:
    # A constructor and `__call__` can have different defaults under one name.
    is_unique = sum(other.name == parameter.name for other in declared) == 1
    is_public = not parameter.name.startswith("_")
    return is_unique and is_public and isinstance(parameter.default, _RECORDED_DEFAULTS)


def _takes_any_keyword(declared: Iterable[Parameter]) -> bool:
    return any(parameter.kind is Parameter.VAR_KEYWORD for parameter in declared)


def _call(
    function: Any, signature: Signature, values: Mapping[str, Any], claimed: Collection[str]
) -> Any:
    """`claimed` names the values that are meant for another function, and not for `**kwargs`."""
    args = []
    kwargs = {}
    if _takes_any_keyword(signature.parameters.values()):
        kwargs = {name: value for name, value in values.items() if name not in claimed}
    for name, parameter in signature.parameters.items():
        if parameter.kind is Parameter.POSITIONAL_ONLY:
            args.append(values.get(name, parameter.default))
            kwargs.pop(name, None)
        elif name in values:
            kwargs[name] = values[name]
    return function(*args, **kwargs)
