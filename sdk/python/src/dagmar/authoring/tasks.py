"""`@task`: functions and classes whose calls are the steps of a pipeline."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from functools import partial, update_wrapper
from types import MethodType
from typing import TYPE_CHECKING, Any, Generic, TypeVar, overload

from dagmar.authoring import locations
from dagmar.authoring.context import BUILDER, PLAIN_CALLER
from dagmar.authoring.mappable import Mappable
from dagmar.authoring.options import (
    CallOptions,
    TaskOptions,
    check_task_options,
    merge,
    option_names,
)
from dagmar.errors import PipelineError
from dagmar.runtime import tracing
from dagmar.runtime.plain_calls import PlainCall

R = TypeVar("R")

if TYPE_CHECKING:
    from collections.abc import Coroutine
    from typing import Protocol

    from typing_extensions import ParamSpec, Self, Unpack

    from dagmar.authoring.graph import Builder

    P = ParamSpec("P")
    Q = ParamSpec("Q")
    C = TypeVar("C", bound=type)
    C_co = TypeVar("C_co", covariant=True)

    class TaskClass(Generic[C_co]):
        """The static type of a decorated class."""

        def __call__(
            self: TaskClass[Callable[P, Callable[Q, R]]], *args: P.args, **kwargs: P.kwargs
        ) -> TaskFunction[Q, R]: ...

        def options(self, **options: Unpack[CallOptions]) -> Self: ...

    class TaskDecorator(Protocol):
        @overload
        def __call__(self, function: C, /) -> TaskClass[C]: ...  # type: ignore[overload-overlap]

        @overload
        def __call__(
            self, function: Callable[P, Coroutine[Any, Any, R]], /
        ) -> TaskFunction[P, R]: ...

        @overload
        def __call__(self, function: Callable[P, R], /) -> TaskFunction[P, R]: ...

else:
    # Python 3.9 has no `ParamSpec`, and can run `from dagmar import *` in a step.
    P = TypeVar("P")

#: The positional and the keyword arguments of a call.
Arguments = tuple[tuple[Any, ...], dict[str, Any]]


class Decorated(Mappable):
    """Stands in for a function, and has options."""

    __name__: str
    __qualname__: str

    def __init__(self, function: Callable[..., Any], options: Mapping[str, Any]) -> None:
        update_wrapper(self, function, updated=())  # type: ignore[arg-type]
        #: The undecorated function.
        self.function = function
        self._options = merge({}, options)

    @property
    def name(self) -> str:
        default = getattr(self.function, "__name__", type(self.function).__name__)
        return str(self._options.get("name") or default.strip("<>"))

    def _with_options(self, options: Mapping[str, Any]) -> Self:
        other = object.__new__(type(self))
        vars(other).update(vars(self), _options=merge(self._options, options))
        return other

    def __reduce_ex__(self, protocol: Any) -> Any:
        """Like a function, it is pickled by name if another process can import it."""
        has_file = hasattr(sys.modules.get(self.__module__), "__file__")
        if has_file and locations.find_by_name(self) is self:
            return self.__qualname__
        return object.__reduce_ex__(self, protocol)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name}>"


class TaskFunction(Decorated, Generic[P, R]):
    """A task. In a pipeline, a call adds a step and returns a reference to its result.

    Anywhere else, it calls the function.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        options: Mapping[str, Any],
        constructor: Arguments | None = None,
    ) -> None:
        #: What `functools.partial` has bound. These arguments are passed like any others.
        self._bound: Arguments = ((), {})
        if isinstance(function, partial):
            self._bound = function.args, function.keywords
            function = function.func
        if isinstance(function, TaskFunction) and type(function) is type(self):
            options, constructor = merge(function._options, options), function._constructor
            self._bound = function._arguments(*self._bound)
            function = function.function
        super().__init__(function, options)
        #: The arguments for the class, if the task is one.
        self._constructor: Arguments | None = constructor

    @property
    def dagmar_function(self) -> Callable[..., Any]:
        """What a step calls (see `locations.unwrap_task`)."""
        return self.function

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        tracing.called(self)
        arguments = self._arguments(args, kwargs)
        result: R
        if builder := BUILDER.get():
            with builder.call():
                result = self._add_steps(builder, arguments)
        elif caller := PLAIN_CALLER.get():
            result = caller.call(self._call_plain, (arguments, self._constructor), {}, is_task=True)
        else:
            result = self._call_plain(arguments, self._constructor)
        return result

    def options(self, **options: Unpack[CallOptions]) -> Self:
        """The same task with other options: `fit.options(gpus=2, after=setup())(data)`."""
        check_task_options(f"`{self.name}.options`", options, CallOptions)
        return self._with_options(options)

    def _arguments(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Arguments:
        return (*self._bound[0], *args), {**self._bound[1], **kwargs}

    def _call_plain(self, arguments: Arguments, constructor: Arguments | None) -> Any:
        with PlainCall():
            if constructor is not None:
                self.function = self.function(*constructor[0], **constructor[1])
                self._constructor = None
            return self.function(*arguments[0], **arguments[1])

    def _add_steps(self, builder: Builder, arguments: Arguments) -> Any:
        from dagmar.authoring import steps

        return steps.add_call(builder, self, arguments)

    if not TYPE_CHECKING:

        def __get__(self, instance, owner=None):
            """Lets a method be a task."""
            if instance is None:
                return self
            return type(self)(MethodType(self.function, instance), self._options)

        def __getattr__(self, name):
            state = vars(self)
            if name in ("run", "submit", "remote", "delay", "expand"):
                raise AttributeError(
                    f"`{self.name}` has no `{name}`; call it or its `map` in a function with"
                    " `@dg.pipeline`, and start that with `.run()`"
                )
            if name.startswith("_") or "function" not in state:
                raise AttributeError(name)
            if state["_constructor"] is not None:
                raise AttributeError(
                    f"cannot use `.{name}`, because a class task is not an actor: `{self.name}` is"
                    " constructed anew in each process, and only its `__call__` runs as a step. To"
                    " keep state between calls, remove `@dg.task` from the class, create the object"
                    " in a function with `@dg.dynamic`, and pass its values to tasks"
                )
            return getattr(state["function"], name)


class ClassTask(Mappable):
    """The methods that `@task` adds to a class, unless it has its own of these names."""

    def options(self, **options: Unpack[CallOptions]) -> Self:
        """The same task with other options, which have no effect outside of a pipeline."""
        check_task_options(f"`{type(self).__name__}.options`", options, CallOptions)
        return self


class _Constructor:
    """The `__new__` of a class task, which in a pipeline leaves the construction to the step.

    The class stays itself, so `isinstance`, `super`, subclasses and pickles work as before.
    """

    def __init__(self, owner: type, options: Mapping[str, Any]) -> None:
        self._owner, self._options = owner, options
        self._original = owner.__new__ if "__new__" in vars(owner) else None

    @property
    def __wrapped__(self) -> Any:
        """For `inspect.signature`."""
        return self._owner.__init__  # type: ignore[misc]

    def __call__(self, cls: type, /, *args: Any, **kwargs: Any) -> Any:
        tracing.called(cls)
        if BUILDER.get() or PLAIN_CALLER.get():
            return _class_task(cls, self._options, *args, **kwargs)
        new: Any = self._original or super(self._owner, cls).__new__  # type: ignore[arg-type]
        return new(cls) if new is object.__new__ else new(cls, *args, **kwargs)


class _OptionsMethod:
    """`options` of a class task, which can also precede the constructor's arguments."""

    def __get__(self, instance: Any, cls: Any) -> Callable[..., Any]:
        if instance is not None:
            return partial(ClassTask.options, instance)
        return lambda **options: lambda *args, **kwargs: cls(*args, **kwargs).options(**options)


def _class_task(cls: type, options: Mapping[str, Any], /, *args: Any, **kwargs: Any) -> Any:
    instance: TaskFunction[..., Any] = TaskFunction(cls, options, (args, kwargs))
    if (builder := BUILDER.get()) is not None:
        from dagmar.authoring import steps

        # Reports a wrong argument at this line, and not at the first call.
        steps.constructor_arguments(builder, instance)
    return instance


def class_of_task(value: object) -> type | None:
    """The class, if `value` is a decorated one or the result of `task(SomeClass)`."""
    if isinstance(value, partial) and value.func is _class_task:
        cls: type = value.args[0]
        return cls
    if isinstance(value, type) and isinstance(value.__new__, _Constructor):
        return value
    return None


def _decorate_class(cls: type, options: Mapping[str, Any]) -> Any:
    if BUILDER.get() is not None or locations.find_by_name(cls) is cls:
        # This is `task(SomeClass)`, which must not change a class that other code uses.
        return partial(_class_task, cls, options)
    cls.__new__ = staticmethod(_Constructor(cls, options))  # type: ignore[method-assign]
    for name, method in (("map", ClassTask.map), ("options", _OptionsMethod())):
        if not hasattr(cls, name):
            setattr(cls, name, method)
    return cls


def check_decorator(name: str, function: object, options: Mapping[str, Any], known: type) -> None:
    try:
        check_task_options(f"`@{name}`", options, known)
        if function is not None and not callable(function):
            raise PipelineError(f"`@{name}` takes a function, and options only as keywords")
    except PipelineError as error:
        raise PipelineError(f"{locations.calling_line()}: {error}") from None


@overload
def task(function: C, /, **options: Unpack[TaskOptions]) -> TaskClass[C]: ...  # type: ignore[overload-overlap]


@overload
def task(
    function: Callable[P, Coroutine[Any, Any, R]], /, **options: Unpack[TaskOptions]
) -> TaskFunction[P, R]: ...


@overload
def task(function: Callable[P, R], /, **options: Unpack[TaskOptions]) -> TaskFunction[P, R]: ...


@overload
def task(**options: Unpack[TaskOptions]) -> TaskDecorator: ...


def task(function: Any = None, /, **options: Unpack[TaskOptions]) -> Any:
    """Makes the calls of a function in a pipeline its steps: `@task` or `@task(retry=3)`.

    A class is constructed once in each process, and its `__call__` is the task.

    `retry` counts attempts, including the first: `retry=3` retries twice.
    """
    check_decorator("task", function, options, TaskOptions)
    if function is None:
        return partial(task, **options)
    if isinstance(function, type):
        return _decorate_class(function, options)
    return TaskFunction(function, options)


task.__doc__ = f"{task.__doc__}\n    The options are `{'`, `'.join(option_names(TaskOptions))}`."
