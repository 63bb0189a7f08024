"""`@dynamic`: a pipeline whose body runs in a step, with real values."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar, overload

from dagmar.authoring.options import TaskOptions
from dagmar.authoring.tasks import Arguments, TaskFunction, check_decorator

R = TypeVar("R")

if TYPE_CHECKING:
    from typing_extensions import ParamSpec, Unpack

    from dagmar.authoring.graph import Builder

    P = ParamSpec("P")
else:
    P = TypeVar("P")


class DynamicFunction(TaskFunction[P, R]):
    """A task whose calls of other tasks become steps of the run."""

    @property
    def dagmar_function(self) -> Callable[..., Any]:
        from dagmar.authoring.sections import Expansion

        return Expansion(self.function)

    def _add_steps(self, builder: Builder, arguments: Arguments) -> Any:
        from dagmar.authoring import sections

        return sections.add_dynamic(builder, self, arguments)


@overload
def dynamic(function: Callable[P, R], /, **options: Unpack[TaskOptions]) -> TaskFunction[P, R]: ...


@overload
def dynamic(**options: Unpack[TaskOptions]) -> Callable[[Callable[P, R]], TaskFunction[P, R]]: ...


def dynamic(function: Any = None, /, **options: Unpack[TaskOptions]) -> Any:
    """Makes a function a pipeline that is built during the run.

    Its body runs in a step and receives real values, so it can use `if` and `for` on them. The
    tasks that it calls return references, and run after it. The options are those of its own step.
    """
    check_decorator("dynamic", function, options, TaskOptions)
    return partial(dynamic, **options) if function is None else DynamicFunction(function, options)
