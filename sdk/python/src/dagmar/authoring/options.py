"""The options of tasks and pipelines, and their translation to the keys of a pipeline file."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from typing import TYPE_CHECKING, Any, TypedDict

from dagmar.authoring.task_keys import PythonKeys, TaskKeys
from dagmar.errors import PipelineError

if TYPE_CHECKING:
    from datetime import date, timedelta
    from typing import Literal, Union

    Duration = Union[int, float, str, timedelta]
    Event = Literal["failure", "recovery", "late", "missed", "approval", "success", "stale"]
    #: `hour`, `day`, `week`, `month`, or a part of a day such as `4h`.
    Period = Union[str, timedelta]
    Partition = TypedDict(
        "Partition",
        {"every": Period, "from": Union[str, date], "time_zone": str, "max_per_run": int},
        total=False,
    )
    PartitionKey = TypedDict("PartitionKey", {"key": str, "from": Union[str, date]})

    class Schedule(TypedDict, total=False):
        cron: str
        time_zone: str
        catch_up: Duration

    class Objects(TypedDict, total=False):
        prefix: str
        every: Duration

    class Dependency(TypedDict, total=False):
        pipeline: str
        window: int | str | timedelta
        offset: int | str | timedelta

    class Triggers(TypedDict, total=False):
        schedule: str | Schedule
        success: str | Dependency | Sequence[str | Dependency]
        objects: str | Objects
        catch_up: str | timedelta

    class AlertRule(TypedDict):
        on: Event | Sequence[Event]
        to: str


class TaskDefaults(TaskKeys, PythonKeys, total=False):
    """Options of a task. On a pipeline, they are the defaults of all its tasks."""

    cpus: float
    "The number of CPUs to reserve."
    memory: int | str
    "The memory to reserve, such as `4GB`."
    gpus: float
    "The number of GPUs to reserve, or a share of one, such as `0.5`."


class TaskOptions(TaskDefaults, total=False):
    """Options of `@task`."""

    name: str
    "The name of the step. By default, that of the function."
    description: str
    "By default, the first line of the docstring."


class CallOptions(TaskOptions, total=False):
    """Options of one call: `fit.options(...)(data)`."""

    after: object
    "A reference or a list of references to wait for, without receiving their values."
    key: object
    "A string, number or tuple that identifies an awaited call in place of its arguments."


class PipelineOptions(TaskOptions, total=False):
    """Options of `@pipeline`."""

    partition: Mapping[str, Partition | Sequence[str | PartitionKey]]
    on: Triggers
    refresh: str | timedelta
    max_runs: int
    deadline: Duration
    notify: Sequence[AlertRule]
    time_limit: Duration
    fail_fast: bool


class NestedOptions(TaskDefaults, total=False):
    """Options of one call of a pipeline inside another: `train.options(...)(data)`."""

    after: object
    "A reference or a list of references for which all of its steps wait."
    key: object
    "A string, number or tuple that identifies an awaited call in place of its arguments."


class StepOptions(TypedDict, total=False):
    """Options of a step that runs no code of its own: `dg.run_pipeline.options(...)`."""

    name: str
    "The name of the step."
    description: str
    "What the step does."
    after: object
    "A reference or a list of references to wait for."


class MapOptions(TypedDict, total=False):
    """Options of `.map`."""

    allow_failures: bool | int | Literal["all"]
    "The number of items that may fail, or `True` for any number."
    fill: object
    "The result of each failed item. Without it, failed items are left out of the list."
    max_parallel: int
    batch: int
    fail_fast: bool
    stream: bool
    "Starts each item as soon as a generator, or another map, has produced it."


#: Our names for the options of other tools, where similar spelling would mislead.
_SYNONYMS = {
    "retries": ["retry"],
    "max_retries": ["retry"],
    "max_attempts": ["retry"],
    "retry_delay_seconds": ["retry"],
    "depends_on": ["needs", "after"],
    "needs": ["after"],
    "wait_for": ["after"],
    "execution_timeout": ["timeout"],
    "timeout_seconds": ["timeout"],
    "artifacts": ["catalog"],
    "trigger_rule": ["when"],
    "inputs": ["parameters"],
    "op_kwargs": ["parameters"],
    "num_cpus": ["cpus"],
    "num_gpus": ["gpus"],
    "mem": ["memory"],
    "image": ["container"],
    "container_image": ["container"],
    "environment": ["env"],
    "env_vars": ["env"],
    "packages": ["python"],
    "pip": ["python"],
    "requirements": ["python"],
    "runtime_env": ["python"],
    "cache_policy": ["cache"],
    "cron": ["on"],
    "schedule": ["on"],
    "max_active_runs": ["max_runs"],
    "sla": ["deadline"],
    "task_id": ["name"],
    "concurrency": ["max_parallel"],
    "max_workers": ["max_parallel"],
    "batch_size": ["batch"],
    "chunksize": ["batch"],
    "return_exceptions": ["allow_failures"],
}

CATCH_ADVICE = (
    "to continue after a failure, write `dg.catch(lambda: fetch(url), fallback)` or"
    " `fetch.map(urls, allow_failures=True, fill=None)` in the pipeline"
)

_RESOURCES = ("cpus", "memory", "gpus")
#: Options whose entries add to those of the defaults.
_MERGED = ("env", "resources", "requires")


@cache
def option_names(options: type) -> list[str]:
    return list(options.__annotations__)


def suggestion(name: str, known: Iterable[str]) -> str:
    """The end of a message about an unknown name; "" if no known one is close."""
    import difflib

    known = list(known)
    matches = [other for other in known if other.lower() == name.lower()]
    matches += [other for other in _SYNONYMS.get(name, []) if other in known]
    matches += difflib.get_close_matches(name, known, 1)
    return f"; did you mean `{matches[0]}`?" if matches else ""


def check_options(owner: str, given: Mapping[str, Any], options: type) -> None:
    """Raises `PipelineError` for an option that the `TypedDict` does not list."""
    known = option_names(options)
    if "catch" in given:
        raise PipelineError(f"{owner} has no option `catch`; {CATCH_ADVICE}")
    for option in given:
        if option not in known:
            raise PipelineError(f"{owner} has no option `{option}`{suggestion(option, known)}")


def check_task_options(owner: str, given: Mapping[str, Any], options: type) -> None:
    """Like `check_options`, for options that include those of `TaskDefaults`."""
    check_options(owner, given, options)
    if isinstance(given.get("retry"), int) and given["retry"] == 1:
        raise PipelineError(
            f"`retry={given['retry']}` in {owner} never retries, because `retry` counts attempts,"
            " including the first; write `retry=2` for one retry, or"
            ' `retry={"max_attempts": 1}` to turn off the retries of a default'
        )


def merge(defaults: Mapping[str, Any], options: Mapping[str, Any]) -> dict[str, Any]:
    """`options` over `defaults`, with `cpus`, `memory` and `gpus` moved into `resources`."""
    own = {name: value for name, value in options.items() if value is not None}
    if resources := {name: own.pop(name) for name in _RESOURCES if name in own}:
        own["resources"] = {**own.get("resources", {}), **resources}
    if not defaults:
        return own

    merged = {**defaults, **own}
    for name in _MERGED:
        if isinstance(defaults.get(name), Mapping) and isinstance(own.get(name), Mapping):
            merged[name] = {**defaults[name], **own[name]}
    if isinstance(defaults.get("cache"), Mapping):
        merged["cache"] = _merge_cache(defaults["cache"], own.get("cache", True))
    if all(isinstance(keys.get("pass_env"), (list, tuple)) for keys in (defaults, own)):
        merged["pass_env"] = [*defaults["pass_env"], *own["pass_env"]]
    # As in a pipeline file, these two opt out of a default `cache`.
    if "cache" not in own and (own.get("idempotent") is False or own.get("trace") is False):
        merged.pop("cache", None)
    return merged


def _merge_cache(default: Mapping[str, Any], own: Any) -> Any:
    """As in a pipeline file, the options and the lists of a task add to the default ones."""
    if own is True:
        return default
    if not isinstance(own, Mapping):
        return own
    merged = {**default, **own}
    for name in ("ignore", "ignore_env"):
        if all(isinstance(policy.get(name), (list, tuple)) for policy in (default, own)):
            merged[name] = [*default[name], *own[name]]
    return merged


def plain(value: Any) -> Any:
    """Converts mappings, tuples, paths and durations to JSON types."""
    if type(value) in (str, int, bool):
        return value
    if isinstance(value, Mapping):
        return {str(key): plain(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [plain(item) for item in value]
    if hasattr(value, "__fspath__"):
        return value.__fspath__()
    if hasattr(value, "total_seconds"):
        return f"{round(value.total_seconds() * 1000)}ms"
    return value


def summary(function: object) -> str:
    """The first line of a docstring."""
    return (function.__doc__ or "").strip().partition("\n")[0]
