"""The decorator that makes a step of a function, which keeps its types."""

from __future__ import annotations

from functools import update_wrapper
from typing import TYPE_CHECKING, Any, Callable, overload

from dagmar._steps import PythonTask

if TYPE_CHECKING:
    from typing import Generic, TypeVar

    from typing_extensions import ParamSpec, Unpack

    from dagmar._steps import PythonOptions

    P = ParamSpec("P")
    R = TypeVar("R")

    class DecoratedTask(PythonTask, Generic[P, R]):
        """A step that is called like its function."""

        def __call__(self, *arguments: P.args, **named: P.kwargs) -> R: ...


@overload
def task(
    function: Callable[P, R], /, *, name: str = "", **options: Unpack[PythonOptions]
) -> DecoratedTask[P, R]: ...


@overload
def task(
    *, name: str = "", **options: Unpack[PythonOptions]
) -> Callable[[Callable[P, R]], DecoratedTask[P, R]]: ...


def task(function: Any = None, /, *, name: str = "", **options: Unpack[PythonOptions]) -> Any:
    """Makes a step of a function: `@task`, or `@task(returns=["rows"])`. It can still be called."""
    if function is None:
        return lambda function: task(function, name=name, **options)
    return update_wrapper(PythonTask(name, function, **options), function)
