"""Calls a dynamic function or a pipeline as plain Python, outside of any run.

Each task runs to its end when it is called. The body of a dynamic function gets a `Finished`, which
has the methods of a reference, so that the same code works with and without the engine.
"""

from __future__ import annotations

import asyncio
import copy
import inspect
import operator
import os
import sys
from collections.abc import Callable, Coroutine, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import copy_context
from dataclasses import dataclass, fields, is_dataclass
from typing import Any

from dagmar.authoring.context import PLAIN_CALLER
from dagmar.authoring.references import FUTURE_METHODS, FutureLike
from dagmar.awaiting import loops
from dagmar.runtime import objects


class PipelineCaller:
    """Makes the calls of a pipeline, a map or a branch. They return what a step would store."""

    def call(self, function: Callable[..., Any], args: Any, kwargs: Any, *, is_task: bool) -> Any:
        with PLAIN_CALLER.using(None if is_task else PipelineCaller()):
            return value_of(_completed(function(*value_of(args), **value_of(kwargs))))


class _FunctionCaller(PipelineCaller):
    """Makes the calls of a dynamic function. A failure is raised where its result is used."""

    def __init__(self) -> None:
        self.failures: list[_Failure] = []

    def call(self, function: Callable[..., Any], args: Any, kwargs: Any, *, is_task: bool) -> Any:
        try:
            return Finished(super().call(function, args, kwargs, is_task=is_task))
        except Exception as error:
            failure = _Failure(error)
            self.failures.append(failure)
            return Finished(None, failure)


def call_dynamic(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Returns the result of a dynamic function, or a coroutine if it is asynchronous."""
    with _function_body():
        result = function(*args, **kwargs)
        return _await_body(result) if inspect.iscoroutine(result) else value_of(result)


async def _await_body(body: Coroutine[Any, Any, Any]) -> Any:
    with _function_body(), loops.tasks_from_futures(asyncio.get_running_loop()):
        return value_of(await body)


@contextmanager
def _function_body() -> Iterator[None]:
    caller = _FunctionCaller()
    with PLAIN_CALLER.using(caller), PLAIN_CALLER.sharing_with_threads(caller):
        yield
    for failure in caller.failures:
        if not failure.is_seen:
            raise failure.error


def _completed(result: Any) -> Any:
    if inspect.isgenerator(result):
        return [_as_stored(item) for item in result]
    if inspect.isasyncgen(result):
        result = _collect(result)
    if not inspect.iscoroutine(result):
        return result
    if loops.running() is None:
        return asyncio.run(result)
    # A thread can run only one event loop at a time.
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(copy_context().run, asyncio.run, result).result()


async def _collect(items: Any) -> list[Any]:
    return [_as_stored(item) async for item in items]


def _as_stored(item: Any) -> Any:
    try:
        return objects.copy(item)
    except ValueError:
        # Only a run has to store its values.
        return item


def value_of(value: Any) -> Any:
    """Replaces each `Finished` with its value, also in collections and dataclasses."""
    # A `Finished` exists only while a dynamic function runs.
    return _replace_finished(value, {}) if PLAIN_CALLER.is_shared else value


def _replace_finished(value: Any, seen: dict[int, Any]) -> Any:
    if isinstance(value, Finished):
        return value._get()
    if id(value) in seen:
        return seen[id(value)]

    parts = _parts(value)
    if not parts:
        return value
    seen[id(value)] = value
    replaced = {key: _replace_finished(part, seen) for key, part in parts.items()}
    if any(replaced[key] is not part for key, part in parts.items()):
        seen[id(value)] = _with_parts(value, replaced)
    return seen[id(value)]


def _parts(value: Any) -> dict[Any, Any]:
    if isinstance(value, dict):
        return value
    if isinstance(value, (list, tuple)):
        return dict(enumerate(value))
    if is_dataclass(type(value)):
        return {it.name: getattr(value, it.name) for it in fields(value) if hasattr(value, it.name)}
    return {}


def _with_parts(value: Any, parts: dict[Any, Any]) -> Any:
    if isinstance(value, tuple):
        return tuple.__new__(type(value), parts.values())
    changed = copy.copy(value)
    for key, part in parts.items():
        if isinstance(value, (dict, list)):
            changed[key] = part
        else:
            object.__setattr__(changed, key, part)
    return changed


@dataclass
class _Failure:
    error: Exception
    #: Whether the function has waited for the call, cancelled it or passed it on.
    is_seen: bool = False


class Finished(FutureLike):
    """A call that has ended. Its fields and the results of its operators can be awaited too."""

    def __init__(self, value: Any, failure: _Failure | None = None) -> None:
        self._value = value
        self._failure = failure

    def _get(self) -> Any:
        if error := self._error():
            raise error
        return self._value

    def _awaited(self) -> Any:
        """As in a run, a change to the awaited value does not change the result of the call."""
        if not hasattr(self, "_copy"):
            self._copy = _as_stored(self._get())
        return self._copy

    def _error(self) -> Exception | None:
        if self._failure is None:
            return None
        self._failure.is_seen = True
        return self._failure.error

    def _apply(self, operation: Callable[[Any], Any]) -> Finished:
        return self if self._failure else Finished(operation(self._get()))

    def __await__(self) -> Generator[Any, None, Any]:
        # The other coroutines get a turn, as they do while a step runs.
        self._error()
        yield
        return self._awaited()

    def __getattr__(self, name: str) -> Finished:
        if name.startswith("_"):
            raise AttributeError(name)
        if name in FUTURE_METHODS:
            return _MethodOrField(self, name)
        return self._apply(operator.attrgetter(name))

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._apply(lambda method: method(*value_of(args), **value_of(kwargs)))

    def __iter__(self) -> Iterator[Finished]:
        return map(Finished, self._get())

    def __invert__(self) -> Finished:
        return self._apply(lambda value: not value if isinstance(value, bool) else ~value)

    def __hash__(self) -> int:
        return self._sequence_number(sys._getframe(1))

    def __repr__(self) -> str:
        return repr(self._failure.error if self._failure else self._get())


class _MethodOrField(Finished):
    """`call.result` is a method of the future if it is called, and else a field of the value."""

    def __init__(self, owner: Finished, name: str) -> None:
        super().__init__(None, owner._failure)
        self._owner = owner
        self._name = name

    def _get(self) -> Any:
        return getattr(self._owner._get(), self._name)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        # Asking for the state of a call does not handle its failure.
        if self._name in ("done", "cancelled"):
            return self._name == "done"

        error = self._error()
        if self._name == "result":
            return self._owner._awaited()
        if self._name == "exception":
            return error
        if self._name == "get_loop":
            return asyncio.get_running_loop()
        if self._name == "add_done_callback":
            asyncio.get_running_loop().call_soon(args[0], self._owner, **kwargs)
        # The call is done, and it is too late to cancel it or to remove a callback.
        return False


def _forward_operator(name: str) -> None:
    operation = getattr(operator, f"__{name}__")

    def forward(self: Finished, *others: Any) -> Finished:
        return self._apply(lambda value: operation(value, *value_of(others)))

    def reflected(self: Finished, other: Any) -> Finished:
        return self._apply(lambda value: operation(other, value))

    setattr(Finished, f"__{name}__", forward)
    if hasattr(int, f"__r{name}__"):
        setattr(Finished, f"__r{name}__", reflected)


def _forward_conversion(convert: Callable[..., Any]) -> None:
    setattr(Finished, f"__{convert.__name__}__", lambda self, *args: convert(self._get(), *args))


for _name in (
    *("getitem", "lt", "le", "eq", "ne", "ge", "gt", "and", "or"),
    *("add", "sub", "mul", "truediv", "floordiv", "mod", "pow", "neg", "abs"),
):
    _forward_operator(_name)
for _convert in (bool, int, float, str, len, format, os.fspath, operator.index, operator.contains):
    _forward_conversion(_convert)
