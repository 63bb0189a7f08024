"""`@pipeline`: functions whose bodies connect tasks."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, NoReturn, TypeVar, overload

from dagmar.authoring.context import BUILDER, PLAIN_CALLER
from dagmar.authoring.options import NestedOptions, PipelineOptions, check_task_options
from dagmar.authoring.tasks import Decorated, check_decorator
from dagmar.errors import PipelineError
from dagmar.runtime import tracing
from dagmar.runtime.values import Encoder, Link

R = TypeVar("R")

if TYPE_CHECKING:
    from inspect import Signature

    from typing_extensions import ParamSpec, Self, Unpack

    from dagmar.authoring.definition import Definition
    from dagmar.client.runs import Run

    P = ParamSpec("P")
else:
    P = TypeVar("P")

NOT_A_VALUE = (
    "a task cannot take or return a pipeline; to build steps from the values of a run, replace"
    " `@dg.task` with `@dg.dynamic`, and call tasks and pipelines in its body"
)


class PipelineFunction(Decorated, Link, Generic[P, R]):
    """A pipeline. `run` runs it, and a call in another pipeline adds its steps to that one.

    Anywhere else, a call runs the function and its tasks as plain Python.
    """

    @property
    def signature(self) -> Signature:
        """With evaluated annotations, of which a missing one is `Any`."""
        from dagmar.authoring.signatures import signature_of

        return signature_of(self.function)

    @property
    def _definition(self) -> Any:
        """What the user's module has under the name of this pipeline."""
        return self

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        tracing.called(self)
        builder = BUILDER.get()
        result: R
        if builder is None:
            from dagmar.awaiting.plain import PipelineCaller

            caller = PLAIN_CALLER.get() or PipelineCaller()
            result = caller.call(self.function, args, kwargs, is_task=False)
        else:
            from dagmar.authoring import documents

            with builder.call():
                result = documents.add_nested(builder, self, (args, kwargs))
        return result

    def options(self, **options: Unpack[NestedOptions]) -> Self:
        """The same pipeline with other defaults for its tasks."""
        check_task_options(f"`{self.name}.options`", options, NestedOptions)
        return self._with_options(options)

    def define(self, arguments: Mapping[str, Any], *, inline: bool = False) -> Definition:
        """Builds the graph, and checks and encodes the arguments that are given."""
        from dagmar.authoring import documents

        tracing.called(self)
        return documents.define(self, arguments, inline)

    def run(self, /, *args: Any, **kwargs: Any) -> Run:
        """Runs the pipeline and shows its progress. Raises `RunFailed` unless it succeeds.

        It takes the arguments of the function, and options such as `on` and `inline`. An inline
        run validates `timeout` and `time_limit` but does not enforce them, so that you can stay in
        a debugger.
        """
        run: Run = _launch().run(self, args, kwargs)
        return run

    def submit(self, /, *args: Any, **kwargs: Any) -> Run:
        """Like `run`, but starts the run in the background and returns immediately."""
        run: Run = _launch().submit(self, args, kwargs)
        return run

    def stream(self, /, *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        """Like `run`, but yields the events of the steps as they occur, for `async for`."""
        events: AsyncIterator[Any] = _launch().stream(self, args, kwargs)
        return events

    def to_yaml(self, /, *args: Any, **kwargs: Any) -> str:
        """Returns the equivalent pipeline file."""
        text: str = _launch().to_yaml(self, args, kwargs)
        return text

    def compile(self, /, *args: Any, **kwargs: Any) -> None:
        """Validates the pipeline and writes the compiled graph to a file for `dagmar run`."""
        _launch().compile(self, args, kwargs)

    def _repr_mimebundle_(self, /, *args: Any, **kwargs: Any) -> Any:
        return _launch().display(self, args, kwargs)

    def _encode(self, encoder: Encoder) -> NoReturn:
        raise PipelineError(NOT_A_VALUE)


def _launch() -> Any:
    """The client, which only a program that runs its pipeline needs to import."""
    from dagmar.client import launch

    return launch


@overload
def pipeline(
    function: Callable[P, R], /, **options: Unpack[PipelineOptions]
) -> PipelineFunction[P, R]: ...


@overload
def pipeline(
    **options: Unpack[PipelineOptions],
) -> Callable[[Callable[P, R]], PipelineFunction[P, R]]: ...


def pipeline(function: Any = None, /, **options: Unpack[PipelineOptions]) -> Any:
    """Makes a function a pipeline: `@pipeline` or `@pipeline(cache=True)`.

    Its body runs once, before any step, with references in place of its arguments. The options of
    tasks are defaults for all tasks that it calls.
    """
    check_decorator("pipeline", function, options, PipelineOptions)
    return partial(pipeline, **options) if function is None else PipelineFunction(function, options)
