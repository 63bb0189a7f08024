"""Says whether the running code is the body of a pipeline or of a dynamic function."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import wraps
from typing import TYPE_CHECKING, Any, Generic, TypeVar, cast

from dagmar.errors import PipelineError

if TYPE_CHECKING:
    from threading import Thread

    from dagmar.authoring.graph import Builder
    from dagmar.awaiting.plain import PipelineCaller

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])


class Current(Generic[T]):
    """A context variable whose value can also reach other threads, which start without one."""

    def __init__(self, name: str) -> None:
        self._variable: ContextVar[T | None] = ContextVar(name)
        #: Each value that is shared, with the threads that do not get it. The last one wins.
        self._shared: dict[T, set[Thread]] = {}

    @property
    def is_shared(self) -> bool:
        return bool(self._shared)

    def get(self) -> T | None:
        if not self._shared:
            return self._variable.get(None)
        try:
            return self._variable.get()
        except LookupError:
            return self._shared_value()

    @contextmanager
    def using(self, value: T | None) -> Iterator[None]:
        token = self._variable.set(value)
        try:
            yield
        finally:
            self._variable.reset(token)

    @contextmanager
    def sharing_with_threads(self, value: T, *, includes_existing: bool = False) -> Iterator[None]:
        """Gives a value to the threads that start in this block, and optionally to all others."""
        import threading

        self._shared[value] = set() if includes_existing else set(threading.enumerate())
        try:
            yield
        finally:
            del self._shared[value]

    def _shared_value(self) -> T | None:
        import threading

        for value, excluded in reversed(self._shared.copy().items()):
            if threading.current_thread() not in excluded:
                return value
        return None


#: The builder to which calls of tasks add steps. Without one, tasks are plain functions.
BUILDER: Current[Builder] = Current("dagmar_builder")
#: Is set while a pipeline or a dynamic function runs as plain Python.
PLAIN_CALLER: Current[PipelineCaller] = Current("dagmar_plain_caller")


def one_call(form: F) -> F:
    """Marks a function that adds steps, which a dynamic function can wait for as a whole."""

    @wraps(form)
    def call(*args: Any, **kwargs: Any) -> Any:
        if builder := BUILDER.get():
            with builder.call():
                return form(*args, **kwargs)
        if caller := PLAIN_CALLER.get():
            return caller.call(form, args, kwargs, is_task=False)
        return form(*args, **kwargs)

    return cast("F", call)


def required_builder(form: str) -> Builder:
    """The builder, for a form that has no equivalent in plain Python."""
    builder = BUILDER.get()
    if builder is None:
        raise PipelineError(
            f"`{form}` needs the engine; use it in a `@dg.pipeline`, and start that with `.run()`"
            " or `.run(inline=True)`"
        )
    return builder
