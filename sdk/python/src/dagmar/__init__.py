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
    from dagmar.authoring.control import always, approval, catch, cond, loop, on_failure, when
    from dagmar.authoring.control import format as format
    from dagmar.authoring.dynamic import dynamic
    from dagmar.authoring.maps import failures, grid
    from dagmar.authoring.maps import zip as zip
    from dagmar.authoring.pipelines import PipelineFunction, pipeline
    from dagmar.authoring.run_results import ref
    from dagmar.authoring.scripts import notebook, shell
    from dagmar.authoring.tasks import TaskFunction, task
    from dagmar.authoring.waits import run_pipeline, wait
    from dagmar.client.deployments import (
        Backfill,
        Deployment,
        PartitionStatus,
        Release,
        backfill,
        deploy,
        deploy_directory,
        partition_status,
        start,
    )
    from dagmar.client.runs import Run, RunFailed, RunList, runs
    from dagmar.client.steps import RunStep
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
    )
    from dagmar.errors import CallFailed, Cancelled, Error, PipelineError
    from dagmar.files import Dir, File, checkpoint_dir, scratch

#: Lazily imported names, by module.
_LAZY_EXPORTS = {
    "authoring.tasks": ["TaskFunction", "task"],
    "authoring.pipelines": ["PipelineFunction", "pipeline"],
    "authoring.dynamic": ["dynamic"],
    "authoring.maps": ["failures", "grid", "zip"],
    "authoring.control": [
        "always",
        "approval",
        "catch",
        "cond",
        "format",
        "loop",
        "on_failure",
        "when",
    ],
    "authoring.run_results": ["ref"],
    "authoring.scripts": ["notebook", "shell"],
    "authoring.waits": ["run_pipeline", "wait"],
    "files": ["Dir", "File", "checkpoint_dir", "scratch"],
    "errors": ["CallFailed", "Cancelled", "Error", "PipelineError"],
    "compat.jobs": ["AsyncPipeline", "NotebookJob", "PythonJob", "ShellJob", "Task"],
    "compat.pipeline": ["Pipeline"],
    "client.deployments": [
        "Backfill",
        "Deployment",
        "PartitionStatus",
        "Release",
        "backfill",
        "deploy",
        "deploy_directory",
        "partition_status",
        "start",
    ],
    "client.runs": ["Run", "RunFailed", "RunList", "runs"],
    "client.steps": ["RunStep"],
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
    ],
}

# Without `format` and `zip`, with which `from dagmar import *` would replace the built-ins.
__all__ = [
    "Approval",
    "AsyncPipeline",
    "AsyncPythonTask",
    "Backfill",
    "CallFailed",
    "Cancelled",
    "Catalog",
    "Conditional",
    "Deployment",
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
    "PartitionStatus",
    "Pipeline",
    "PipelineError",
    "PipelineFunction",
    "PythonJob",
    "PythonTask",
    "Release",
    "Run",
    "RunFailed",
    "RunList",
    "RunStep",
    "Section",
    "ShellJob",
    "ShellTask",
    "Step",
    "Stub",
    "Success",
    "Task",
    "TaskFunction",
    "always",
    "approval",
    "backfill",
    "catch",
    "checkpoint_dir",
    "cond",
    "deploy",
    "deploy_directory",
    "directory",
    "dynamic",
    "end_interactive_session",
    "failures",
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
    "grid",
    "json",
    "log",
    "loop",
    "metric",
    "notebook",
    "on_failure",
    "partition_status",
    "pickled",
    "pipeline",
    "put_in_catalog",
    "put_object",
    "ref",
    "run_pipeline",
    "runs",
    "scratch",
    "set_parameter",
    "shell",
    "start",
    "start_interactive_session",
    "task",
    "track_this",
    "wait",
    "when",
]


#: What to write instead of the names that users of other engines try.
_INSTEAD = {
    "FlowSpec": "write each step as a function with `@dg.task`, and call them in a `@dg.pipeline`",
    "IncludeFile": "give the `@dg.pipeline` an argument of the type `dg.File`",
    "Parameter": "the arguments of a `@dg.pipeline` are its parameters",
    "current": "use `dg.get_run_id()`, or the variable `DAGMAR_ATTEMPT`, which starts at 1",
    "flow": "write `@dg.pipeline`",
    "get": "in a `@dg.pipeline`, return the references or pass them to a task; in a function with"
    " `@dg.dynamic`, write `[call.result() for call in calls]`",
    "init": "remove the call, since a run needs no setup",
    "put": "pass the value to the task, or return it from another task",
    "remote": "write `@dg.task`",
    "resources": 'write `@dg.task(cpus=4, memory="8GB")`',
    "retry": "write `@dg.task(retry=3)`",
    "step": "write `@dg.task`",
    "timeout": 'write `@dg.task(timeout="10m")`',
}


def __getattr__(name: str) -> object:
    for module, names in _LAZY_EXPORTS.items():
        if name in names:
            from importlib import import_module

            value = getattr(import_module(f"dagmar.{module}"), name)
            globals()[name] = value
            return value
    advice = f"; {_INSTEAD[name]}" if name in _INSTEAD else ""
    raise AttributeError(f"module `dagmar` has no attribute `{name}`{advice}")


def __dir__() -> list[str]:
    return [*__all__, "format", "zip"]
