"""The pipeline classes that programs written for Magnus and runnable use."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from dagmar.compat.pipeline import Pipeline
from dagmar.compat.steps import NotebookTask, PythonTask, ShellTask, Step
from dagmar.errors import PipelineError

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from dagmar.client.runs import Run
    from dagmar.compat.steps import Function, Names, NotebookOptions, PythonOptions, ShellOptions


class Task(Step):
    """A Magnus task. `command_type` is `python` (the default), `shell` or `notebook`."""

    def __new__(cls, name: str, command: Any, command_type: str = "python", **options: Any) -> Any:
        kinds = {"python": PythonTask, "shell": ShellTask, "notebook": NotebookTask}
        if command_type not in kinds:
            raise PipelineError(
                f"unknown `command_type` {command_type!r}; expected one of {[*kinds]}"
            )
        if command_type != "shell":
            # As in Magnus, the code can get files and secrets without declaring them.
            options.setdefault("import_as", ["magnus"])
        return kinds[command_type](name, command, **options)


class AsyncPipeline(Pipeline):
    """A pipeline whose events an asynchronous program consumes with `execute_streaming`."""


class _Job:
    """Runs a single step as a pipeline."""

    def __init__(self, step: Step) -> None:
        self.step = step

    def execute(self, configuration_file: str = "", job_id: str = "", **options: Any) -> Run:
        """Runs the step and waits for it."""
        return self.step.as_pipeline().execute(configuration_file, job_id, **options)


class PythonJob(_Job):
    """Runs a single function."""

    def __init__(
        self, function: Function, name: str = "", **options: Unpack[PythonOptions]
    ) -> None:
        super().__init__(PythonTask(name, function, **options))


class NotebookJob(_Job):
    """Runs a single notebook."""

    def __init__(
        self, notebook: str, name: str = "notebook", **options: Unpack[NotebookOptions]
    ) -> None:
        super().__init__(NotebookTask(name, notebook, **options))


class ShellJob(_Job):
    """Runs a single command."""

    def __init__(
        self, command: Names, name: str = "command", **options: Unpack[ShellOptions]
    ) -> None:
        super().__init__(ShellTask(name, command, **options))
