"""The methods of a `@pipeline` that need the `dagmar` binary.

A step that imports a program without a `__main__` guard gets as far as `stop_if_imported`, so this
module imports the rest of the client only after that.
"""

from __future__ import annotations

import os
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, cast

from dagmar.authoring import locations
from dagmar.authoring.options import suggestion
from dagmar.errors import PipelineError

if TYPE_CHECKING:
    from dagmar.authoring.pipelines import PipelineFunction
    from dagmar.authoring.tasks import Decorated, TaskFunction
    from dagmar.client.binary import Response
    from dagmar.client.runs import Run
    from dagmar.client.submission import Program, RunOptions

    _Pipeline = PipelineFunction[..., Any]

#: The keyword for options whose names are also parameters of the pipeline.
_OPTIONS_KEYWORD = "options"


def run(pipeline: _Pipeline, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Run:
    stop_if_imported()
    from dagmar.client import submission

    call = _Call(pipeline, "run", args, kwargs, own_options=("inline",))
    # Like the plain functions, tasks show what they print.
    call.options.setdefault("logs", True)
    return submission.run(call.program(), call.options, redefine=call.redefined)


def run_dynamic(
    function: TaskFunction[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Run:
    stop_if_imported()
    from dagmar.client import single_task
    from dagmar.client.submission import RunOptions

    declared = single_task.unbound_signature(function)
    # The parameters of the pipeline have names, but no positions.
    try:
        named = declared.bind_partial(*args).arguments
    except TypeError as error:
        raise _error(function, "run", f"got {error}") from None
    for name in named.keys() & kwargs.keys():
        raise _error(function, "run", f"got multiple values for `{name}`")

    keywords = {**named, **kwargs}
    options = {*RunOptions.__annotations__, "inline", _OPTIONS_KEYWORD} - {*declared.parameters}
    given = {*keywords, *kwargs.get("parameters", ())} - options
    return run(single_task.TaskPipeline(function, given), (), keywords)


def submit(pipeline: _Pipeline, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Run:
    stop_if_imported()
    from dagmar.client import submission

    call = _Call(pipeline, "submit", args, kwargs)
    return submission.submit(call.program(), call.options, redefine=call.redefined)


def stream(
    pipeline: _Pipeline, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> AsyncIterator[Any]:
    stop_if_imported()
    from dagmar.client import submission

    call = _Call(pipeline, "stream", args, kwargs, own_options=("with_source",))
    return submission.stream(call.program(), call.options, call.flags["with_source"])


def retry(pipeline: Decorated, run: Run, args: Sequence[str], logs: bool) -> Response:
    """Retries a run of the pipeline that `runs` has found. The engine has its arguments."""
    from dagmar.authoring import pipelines
    from dagmar.authoring.documents import importable_name
    from dagmar.client import single_task, stored, submission
    from dagmar.runtime import global_values
    from dagmar.runtime.values import REFERENCE_KEY

    if not isinstance(pipeline, pipelines.PipelineFunction):
        # This is a dynamic function.
        given = stored.visible(run._outline().log["parameters_at_start"])
        pipeline = single_task.TaskPipeline(pipeline, given)
    pipeline = _latest(pipeline)
    if importable_name(pipeline):
        # The CLI loads it from its file, which is newer than this process.
        return run._target.follow(args, logs=logs)
    definition = pipeline.define({})
    document = definition.document
    declarations = document.get("parameters", {})
    for name, value in stored.visible(run._outline().log["parameters_at_start"]).items():
        is_data = isinstance(value, dict) and value.get(REFERENCE_KEY) in ("file", "dir")
        # The engine's type depends on the argument, which may have been None or a pickle.
        if name in declarations and not is_data:
            declarations[name]["type"] = "any"
    hashes = global_values.of_caller(definition.tasks)
    return submission.retry_with(document, run._target, args, logs, hashes)


def to_yaml(pipeline: _Pipeline, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
    stop_if_imported()
    from dagmar.client import submission

    if args or kwargs:
        raise _error(pipeline, "to_yaml", "takes no arguments; pass them to `dagmar run` with `-p`")
    return submission.to_yaml(pipeline.define({}).document)


def compile(pipeline: _Pipeline, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
    """Validates the pipeline. With a path, it also writes the compiled graph there."""
    stop_if_imported()
    from dagmar.client import submission

    def write(path: str | os.PathLike[str] | None = None) -> None:
        submission.compile(pipeline.define({}).document, path)

    write(*args, **kwargs)


def display(pipeline: _Pipeline, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, str]:
    """The representations for Jupyter, by media type."""
    from dagmar.client import displays, submission

    return displays.bundle(
        pipeline, "image/svg+xml", lambda: submission.draw(pipeline.define({}).document)
    )


def stop_if_imported() -> None:
    """Keeps a program from starting a run while a step or the CLI imports it."""
    runner = sys.modules.get("dagmar.runtime.runner")
    if runner is not None and runner.IMPORTING:
        raise runner.StopImport(sys.modules[runner.IMPORTING[-1]])


class _Call:
    """The arguments of a method such as `run`, divided into parameters and options."""

    def __init__(
        self,
        pipeline: _Pipeline,
        method: str,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        own_options: Sequence[str] = (),
    ) -> None:
        from dagmar.authoring.parameters import partition_types
        from dagmar.client.submission import RunOptions

        self._pipeline, self._method = pipeline, method
        declared = {*pipeline.signature.parameters, *partition_types(pipeline)}
        keywords = {name: value for name, value in kwargs.items() if name in declared}
        options = {name: value for name, value in kwargs.items() if name not in declared}
        options.update(options.pop(_OPTIONS_KEYWORD, {}))
        keywords.update(options.pop("parameters", {}))

        known = [*RunOptions.__annotations__, *own_options]
        for name in options:
            if name == "inline" and name not in known:
                raise _error(pipeline, method, "cannot execute steps inline; use `run()`")
            if name not in known:
                hint = _hint(pipeline, name, known)
                raise _error(pipeline, method, f"has no parameter or option `{name}`{hint}")

        # A run is for a partition even if the function does not take it.
        unnamed = (declared - {*pipeline.signature.parameters}) & {*keywords}
        partition = {name: keywords.pop(name) for name in unnamed}
        self.arguments = {**_bind(pipeline, method, args, keywords), **partition}
        self.flags = {name: bool(options.pop(name, False)) for name in own_options}
        self.options = cast("RunOptions", options)
        if not options.get("parameters_file"):
            self._check_complete()

    def program(self) -> Program:
        return self._program_of(self._pipeline)

    def redefined(self) -> Program:
        return self._program_of(_latest(self._pipeline))

    def _program_of(self, pipeline: _Pipeline) -> Program:
        from dagmar.client.submission import Program
        from dagmar.runtime import global_values

        is_inline = self.flags.get("inline", False)
        definition = pipeline.define(self.arguments, inline=is_inline)
        return Program(
            definition.document,
            definition.parameters,
            definition.file,
            definition.name,
            definition.functions if is_inline else None,
            None if is_inline else global_values.of_caller(definition.tasks),
        )

    def _check_complete(self) -> None:
        from dagmar.authoring.parameters import is_set_by_engine

        missing = [
            name
            for name, declared in self._pipeline.signature.parameters.items()
            if declared.default is declared.empty
            and name not in self.arguments
            and not is_set_by_engine(self._pipeline, name)
        ]
        if missing:
            names = ", ".join(f"`{name}`" for name in missing)
            problem = f"needs a value for {names}; pass it as `{missing[0]}=…`"
            raise _error(self._pipeline, self._method, problem)


def _latest(pipeline: _Pipeline) -> _Pipeline:
    """The pipeline as it is now: a notebook may have run its cell again."""
    from dagmar.client.single_task import TaskPipeline, is_task

    latest = locations.find_by_name(pipeline)
    if isinstance(pipeline, TaskPipeline):
        is_new = is_task(latest) and latest.function != pipeline._definition.function
        return TaskPipeline(latest, pipeline.given) if is_new else pipeline
    if isinstance(latest, type(pipeline)) and latest.function != pipeline.function:
        return latest
    return pipeline


def _bind(
    pipeline: _Pipeline, method: str, args: Sequence[Any], keywords: Mapping[str, Any]
) -> dict[str, Any]:
    for name in keywords:
        if name not in pipeline.signature.parameters:
            raise _error(pipeline, method, f"has no parameter `{name}`{_hint(pipeline, name)}")
    try:
        return dict(pipeline.signature.bind_partial(*args, **keywords).arguments)
    except TypeError as error:
        raise _error(pipeline, method, f"got {error}{_hint(pipeline)}") from None


def _hint(pipeline: _Pipeline, name: str = "", options: Sequence[str] = ()) -> str:
    """The end of a message about a wrong argument."""
    names = list(pipeline.signature.parameters)
    listed = f"; the pipeline's parameters are: {', '.join(names) or 'none'}"
    return suggestion(name, [*names, *options]) or listed


def _error(pipeline: Decorated, method: str, problem: str) -> PipelineError:
    return PipelineError(f"{locations.calling_line()}: `{pipeline.name}.{method}()` {problem}")
