"""The Dagmar SDK: an API for code that runs in a step, and classes that define pipelines.

The worker provides this package to every step. Most steps only need the step API, so the pipeline
classes are imported lazily.
"""

from typing import TYPE_CHECKING

from dagmar.runtime.metrics import log
from dagmar.runtime.step_api import (
    NotFound,
    end_interactive_session,
    get_experiment_tracker_context,
    get_from_catalog,
    get_object,
    get_parameter,
    get_parameters,
    get_run_id,
    get_run_log,
    get_secret,
    get_tag,
    put_in_catalog,
    put_object,
    set_parameter,
    start_interactive_session,
    track_this,
)

if TYPE_CHECKING:
    from dagmar.client.runs import Run, RunFailed
    from dagmar.compat.jobs import AsyncPipeline, NotebookJob, PythonJob, ShellJob, Task
    from dagmar.compat.pipeline import Pipeline
    from dagmar.compat.steps import (
        Approval,
        AsyncPythonTask,
        Catalog,
        Conditional,
        Fail,
        Loop,
        Map,
        NotebookTask,
        Parallel,
        PythonTask,
        Section,
        ShellTask,
        Step,
        Stub,
        Success,
        directory,
        file,
        json,
        metric,
        pickled,
        task,
    )
    from dagmar.errors import Error, PipelineError
    from dagmar.files import Dir, File

#: Lazily imported names, by module.
_LAZY_EXPORTS = {
    "files": ["Dir", "File"],
    "errors": ["Error", "PipelineError"],
    "compat.jobs": ["AsyncPipeline", "NotebookJob", "PythonJob", "ShellJob", "Task"],
    "compat.pipeline": ["Pipeline"],
    "client.runs": ["Run", "RunFailed"],
    "compat.steps": [
        "Approval",
        "AsyncPythonTask",
        "Catalog",
        "Conditional",
        "Fail",
        "Loop",
        "Map",
        "NotebookTask",
        "Parallel",
        "PythonTask",
        "Section",
        "ShellTask",
        "Step",
        "Stub",
        "Success",
        "directory",
        "file",
        "json",
        "metric",
        "pickled",
        "task",
    ],
}

__all__ = [
    "Approval",
    "AsyncPipeline",
    "AsyncPythonTask",
    "Catalog",
    "Conditional",
    "Dir",
    "Error",
    "Fail",
    "File",
    "Loop",
    "Map",
    "NotFound",
    "NotebookJob",
    "NotebookTask",
    "Parallel",
    "Pipeline",
    "PipelineError",
    "PythonJob",
    "PythonTask",
    "Run",
    "RunFailed",
    "Section",
    "ShellJob",
    "ShellTask",
    "Step",
    "Stub",
    "Success",
    "Task",
    "directory",
    "end_interactive_session",
    "file",
    "get_experiment_tracker_context",
    "get_from_catalog",
    "get_object",
    "get_parameter",
    "get_parameters",
    "get_run_id",
    "get_run_log",
    "get_secret",
    "get_tag",
    "json",
    "log",
    "metric",
    "pickled",
    "put_in_catalog",
    "put_object",
    "set_parameter",
    "start_interactive_session",
    "task",
    "track_this",
]


def __getattr__(name: str) -> object:
    for module, names in _LAZY_EXPORTS.items():
        if name in names:
            from importlib import import_module

            value = getattr(import_module(f"dagmar.{module}"), name)
            globals()[name] = value
            return value
    raise AttributeError(f"module `dagmar` has no attribute `{name}`")


def __dir__() -> list[str]:
    return __all__
