"""`@dynamic`: a pipeline whose body runs in a step, with real values."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar, overload

from dagmar.authoring.options import TaskOptions
from dagmar.authoring.tasks import Arguments, TaskFunction, check_decorator

R = TypeVar("R")

if TYPE_CHECKING:
    from typing import Protocol

    from typing_extensions import ParamSpec, Unpack

    from dagmar.authoring.graph import Builder
    from dagmar.client.runs import Run

    P = ParamSpec("P")

    class DynamicDecorator(Protocol):
        @overload
        def __call__(
            self, function: Callable[P, Coroutine[Any, Any, R]], /
        ) -> DynamicFunction[P, R]: ...

        @overload
        def __call__(self, function: Callable[P, R], /) -> DynamicFunction[P, R]: ...

else:
    P = TypeVar("P")


class DynamicFunction(TaskFunction[P, R]):
    """A task whose calls of other tasks become steps of the run."""

    @property
    def dagmar_function(self) -> Callable[..., Any]:
        from dagmar.authoring.sections import Expansion

        return Expansion(self.function)

    def run(self, /, *args: Any, **kwargs: Any) -> Run:
        """Runs the function as a pipeline of its own. See `PipelineFunction.run`."""
        from dagmar.client import launch

        return launch.run_dynamic(self, args, kwargs)

    def _call_plain(self, arguments: Arguments, constructor: Arguments | None) -> Any:
        from dagmar.awaiting import plain

        return plain.call_dynamic(self.function, *arguments[0], **arguments[1])

    def _add_steps(self, builder: Builder, arguments: Arguments) -> Any:
        from dagmar.authoring import sections

        return sections.add_dynamic(builder, self, arguments)


@overload
def dynamic(
    function: Callable[P, Coroutine[Any, Any, R]], /, **options: Unpack[TaskOptions]
) -> DynamicFunction[P, R]: ...


@overload
def dynamic(
    function: Callable[P, R], /, **options: Unpack[TaskOptions]
) -> DynamicFunction[P, R]: ...


@overload
def dynamic(**options: Unpack[TaskOptions]) -> DynamicDecorator: ...


def dynamic(function: Any = None, /, **options: Unpack[TaskOptions]) -> Any:
    """Makes a function a pipeline that is built during the run.

    Its body runs in a step and receives real values, so it can use `if` and `for` on them. The
    tasks that it calls become steps of the run, and return references. `await reference` and
    `reference.result()` wait for the value, and `reference.cancel()` cancels the call. Like a
    pipeline, it can be started with `.run()`.

    The options are those of its own step. If that is lost, it repeats no finished call.
    """
    check_decorator("dynamic", function, options, TaskOptions)
    return partial(dynamic, **options) if function is None else DynamicFunction(function, options)
