"""The names under which users of Magnus and runnable know the classes for pipelines."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from dagmar._errors import PipelineError
from dagmar._pipeline import Pipeline
from dagmar._steps import NotebookTask, PythonTask, ShellTask, Step

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from dagmar._runs import Run
    from dagmar._steps import Function, Names, NotebookOptions, PythonOptions, ShellOptions


class Task(Step):
    """A step of Magnus: `command_type` says what its `command` is, a function by default."""

    def __new__(cls, name: str, command: Any, command_type: str = "python", **options: Any) -> Any:
        kinds = {"python": PythonTask, "shell": ShellTask, "notebook": NotebookTask}
        if command_type not in kinds:
            raise PipelineError(
                f"Task knows no `command_type` {command_type!r}; there are {[*kinds]}"
            )
        if command_type != "shell":
            # The code gets the files and secrets for which it asks, as it did there.
            options.setdefault("import_as", ["magnus"])
        return kinds[command_type](name, command, **options)


class AsyncPipeline(Pipeline):
    """A pipeline whose events an asynchronous program reads with `execute_streaming`."""


class _Job:
    """A single step with a run of its own."""

    def __init__(self, step: Step) -> None:
        self.step = step

    def execute(self, configuration_file: str = "", job_id: str = "", **options: Any) -> Run:
        """Runs the step to its end."""
        return self.step.as_pipeline().execute(configuration_file, job_id, **options)


class PythonJob(_Job):
    """A function with a run of its own."""

    def __init__(
        self, function: Function, name: str = "", **options: Unpack[PythonOptions]
    ) -> None:
        super().__init__(PythonTask(name, function, **options))


class NotebookJob(_Job):
    """A notebook with a run of its own."""

    def __init__(
        self, notebook: str, name: str = "notebook", **options: Unpack[NotebookOptions]
    ) -> None:
        super().__init__(NotebookTask(name, notebook, **options))


class ShellJob(_Job):
    """A command with a run of its own."""

    def __init__(
        self, command: Names, name: str = "command", **options: Unpack[ShellOptions]
    ) -> None:
        super().__init__(ShellTask(name, command, **options))
