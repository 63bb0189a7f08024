"""Deployed pipelines: deploying one, starting it by name, and backfills."""

from __future__ import annotations

import json
import os
import tempfile
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import date
from typing import TYPE_CHECKING, Any, Literal

from dagmar.authoring.run_results import RunResult
from dagmar.authoring.yaml import dump_json
from dagmar.client import binary
from dagmar.client.binary import Target
from dagmar.client.launch import stop_if_imported
from dagmar.client.runs import Run
from dagmar.errors import Error, PipelineError
from dagmar.runtime.values import to_text

if TYPE_CHECKING:
    from dagmar.authoring.pipelines import PipelineFunction


@dataclass(frozen=True)
class Deployment:
    """The result of `deploy`: the pipeline's `name`, and its current `version`.

    `changes` lists the differences from the previous version. `is_changed` is false if there was
    nothing to deploy.
    """

    name: str
    version: int
    is_changed: bool
    changes: list[str]


@dataclass(frozen=True)
class PartitionStatus:
    """The status of one partition of `pipeline`.

    `key` is its period, such as `2026-10-01`, and `dimension_key` its key in the second dimension,
    such as a customer. `state` is `waiting`, `queued`, `running`, `succeeded`, `stale`, `failed`,
    `cancelled` or `missing`, and `reason` says why. `is_late` is true once it has missed its
    deadline. `run_id` names its latest run.
    """

    pipeline: str
    key: str
    dimension_key: str | None
    state: str
    reason: str | None
    is_late: bool
    run_id: str | None


@dataclass(frozen=True)
class Release:
    """The result of `deploy_directory`. Its `number` is None if there was nothing to deploy.

    `versions` has the current version of each of its pipelines. `withdrawn` names the pipelines
    that are paused because the directory no longer has them.
    """

    number: int | None
    versions: dict[str, int]
    withdrawn: list[str]


class Backfill:
    """A handle to a backfill.

    `plan` lists the partitions that it builds, in dependency order. `partitions` has their keys.
    `id` is None after a dry run, and if no partition matches. There is then nothing to wait for.
    After a dry run, `missing_results` has the ranges for which the backfill would be refused.
    `outdated` lists the partitions that `rebuild_inputs` leaves stale. `left_out_count` is the
    number of stale partitions that would be stale again, and `warnings` says why.
    """

    def __init__(self, target: Target, response: Mapping[str, Any]) -> None:
        self._target = target
        self.id: int | None = response["backfill"] and response["backfill"]["id"]
        self.plan: list[PartitionStatus] = _statuses(response)
        self.partitions: list[str] = [partition.key for partition in self.plan]
        self.missing_results: list[dict[str, Any]] = response["missing_results"]
        self.outdated: list[PartitionStatus] = _statuses(response, "outdated")
        self.left_out_count: int = response["left_out_count"]
        self.warnings: list[str] = response["warnings"]

    @property
    def status(self) -> str:
        """`running`, `paused`, `cancelled` or `finished`."""
        return "finished" if self.id is None else str(self._summary()["state"])

    def wait(self) -> Backfill:
        """Waits for its end. Raises `Error` if a partition was not built, or after `cancel`.

        It also raises `Error` if the backfill pauses itself because its runs keep failing.
        """
        try:
            self._command("wait")
        except Error:
            summary = self._summary()
            subject = f"backfill {self.id}"
            if summary["state"] == "cancelled":
                raise Error(f"{subject} was cancelled") from None
            if summary["pause_reason"]:
                raise Error(
                    f"{subject} has paused: {summary['pause_reason']}; `resume()` continues it"
                ) from None
            if summary["state"] == "finished" and summary["failed"]:
                raise Error(
                    f"{subject} has failed for {summary['failed']} of {len(self.partitions)}"
                    ' partitions; to run them again, repeat it with `only="failed"`'
                ) from None
            if summary["state"] == "finished" and summary["blocked"]:
                raise Error(f"{subject} is incomplete: {summary['blocked_reason']}") from None
            raise
        return self

    def pause(self) -> None:
        """Starts no further runs until `resume`."""
        self._command("pause")

    def resume(self) -> None:
        """Continues a paused backfill."""
        self._command("resume")

    def cancel(self) -> None:
        """Cancels the backfill and its active runs."""
        self._command("cancel")

    def __repr__(self) -> str:
        return f"<Backfill {self.id}: {len(self.partitions)} partitions>"

    def _command(self, action: str) -> None:
        if self.id is not None:
            self._target.query_json("backfill", action, str(self.id))

    def _summary(self) -> Any:
        for summary in self._target.query_json("backfill", "ls"):
            if summary["id"] == self.id:
                return summary
        raise Error(f"backfill {self.id} no longer exists")


def deploy(
    pipeline: PipelineFunction[..., Any],
    parameters: Mapping[str, Any] | None = None,
    *,
    name: str = "",
    unset: Sequence[str] = (),
    replace: bool = False,
    reset: bool = False,
    dry_run: bool = False,
    on: str = "",
    namespace: str = "",
) -> Deployment:
    """Stores a new version of a pipeline on a cluster, like `dagmar deploy`.

    The pipeline is loaded from its file. Parameters keep the values that earlier deployments have
    given them, unless they are set again or listed in `unset`. `reset` allows another period or
    time zone, and then discards the records of which partitions are built.
    """
    stop_if_imported()
    from dagmar.authoring.documents import importable_name

    if not importable_name(pipeline):
        raise PipelineError(
            f"`{pipeline.name}` cannot be deployed, because no file defines it at its top level;"
            " move it to a module, and import it from there"
        )
    # This also reports a wrong argument at the caller's line.
    definition = pipeline.define(parameters or {})
    flags = _flags(
        {"name": name, "unset": unset, "replace": replace, "reset": reset, "dry-run": dry_run}
    )
    args = ["deploy", f"{definition.file}:{definition.name}", *flags, "--output=json"]
    target = Target(on, namespace=namespace)
    with _parameters_flag(parameters) as flag:
        response = _warn(json.loads(target.query(*args, flag, env=binary.environment())))
    summary = response["pipeline"]
    return Deployment(
        summary["name"], summary["version"], response["is_changed"], response["changes"]
    )


def deploy_directory(
    directory: str | os.PathLike[str],
    parameters: Mapping[str, Any] | None = None,
    *,
    exclude: Sequence[str] = (),
    unset: Sequence[str] = (),
    replace: bool = False,
    reset: bool = False,
    dry_run: bool = False,
    on: str = "",
    namespace: str = "",
) -> Release:
    """Deploys all pipelines in a directory as one release, like `dagmar deploy DIR`.

    `exclude` takes patterns as in `.gitignore`. The other options are those of `deploy`.
    """
    stop_if_imported()
    if not os.path.isdir(directory):
        raise PipelineError(f"{os.fspath(directory)} is not a directory")
    flags = _flags(
        {"exclude": exclude, "unset": unset, "replace": replace, "reset": reset, "dry-run": dry_run}
    )
    args = ["deploy", os.path.abspath(directory), *flags, "--output=json"]
    target = Target(on, namespace=namespace)
    with _parameters_flag(parameters) as flag:
        response = _warn(json.loads(target.query(*args, flag, env=binary.environment())))

    release = Release(response["release"], versions={}, withdrawn=[])
    for pipeline in response["pipelines"]:
        if pipeline["is_withdrawn"]:
            release.withdrawn.append(pipeline["name"])
        else:
            release.versions[pipeline["name"]] = pipeline["version"]
    return release


def start(
    pipeline: PipelineFunction[..., Any] | str,
    parameters: Mapping[str, Any] | None = None,
    *,
    idempotency_key: str = "",
    run_id: str = "",
    tag: str = "",
    on: str = "",
    namespace: str = "",
) -> Run:
    """Starts a run of the deployed version of a pipeline, and returns immediately.

    Calls with the same `idempotency_key` start one run.
    """
    stop_if_imported()
    target = Target(on, namespace=namespace)
    flags = _flags({"idempotency-key": idempotency_key, "run-id": run_id, "tag": tag})
    with _parameters_flag(parameters) as flag:
        response = target.query_json("run", _name(pipeline), "--detach", "--quiet", flag, *flags)
    return Run._at(target, response["run_id"])


def backfill(
    pipeline: PipelineFunction[..., Any] | str | None = None,
    first: date | str | None = None,
    last: date | str | None = None,
    *,
    keys: Sequence[str] = (),
    max_runs: int = 3,
    only: Literal["missing", "failed", "stale"] | None = None,
    version: int | None = None,
    downstream: bool = False,
    rebuild_inputs: bool = False,
    steps: Sequence[str] = (),
    dry_run: bool = False,
    on: str = "",
    namespace: str = "",
) -> Backfill:
    """Builds the partitions from `first` to `last`, both included, or only `first`.

    It returns immediately, and the coordinator starts up to `max_runs` runs at a time. `keys`
    selects keys of the second dimension, and `downstream` adds all that depends on the partitions.
    With `only="stale"`, the range and the pipeline are optional. `version` selects the partitions
    that this version has built, and makes the range optional. With `steps`, it reruns only these
    and their dependents in the latest run of each partition.
    `rebuild_inputs` adds the partitions whose results it refers to, if they are adopted or their
    runs were removed.
    """
    stop_if_imported()
    if only not in (None, "missing", "failed", "stale"):
        raise PipelineError(f'`only` takes "missing", "failed" or "stale", not {only!r}')
    selected = _range(first, last)
    if not selected and only != "stale" and version is None:
        raise PipelineError('`backfill` needs a pipeline and a partition, or `only="stale"`')
    if selected and pipeline is None:
        raise PipelineError("a range of partitions needs a `pipeline`")

    args = [] if pipeline is None else [_name(pipeline)]
    args += [selected] if selected else []
    args += [f"--{only}"] if only else []
    args += [] if version is None else [f"--version={version}"]
    args += _flags({"key": keys, "downstream": downstream, "step": steps})
    args += _flags({"max": str(max_runs), "rebuild-inputs": rebuild_inputs, "dry-run": dry_run})
    target = Target(on, namespace=namespace)
    return Backfill(target, _warn(target.query_json("backfill", *args)))


def partition_status(
    pipeline: PipelineFunction[..., Any] | str,
    first: date | str | None = None,
    last: date | str | None = None,
    *,
    keys: Sequence[str] = (),
    on: str = "",
    namespace: str = "",
) -> list[PartitionStatus]:
    """The status of the partitions from `first` to `last`, or only of `first`, oldest first.

    Without a range, it returns the recent partitions, like `dagmar pipeline show`.
    """
    stop_if_imported()
    flags = _flags({"partitions": _range(first, last), "key": keys})
    target = Target(on, namespace=namespace)
    return _statuses(target.query_json("pipeline", "show", _name(pipeline), *flags))


def _range(first: date | str | None, last: date | str | None) -> str:
    if first is None:
        if last is not None:
            raise PipelineError("`last` needs `first`")
        return ""
    return f"{to_text(first)}" if last is None else f"{to_text(first)}..{to_text(last)}"


def _statuses(response: Mapping[str, Any], field: str = "partitions") -> list[PartitionStatus]:
    return [
        PartitionStatus(
            pipeline=partition["pipeline"],
            key=partition["key"],
            dimension_key=partition["dimension_key"],
            state=partition["state"],
            reason=partition["reason"],
            is_late=partition["is_late"],
            run_id=partition["run"]["run_id"] if partition["run"] else None,
        )
        for partition in response[field]
    ]


def _name(pipeline: PipelineFunction[..., Any] | str) -> str:
    return pipeline if isinstance(pipeline, str) else pipeline.name


def _flags(options: Mapping[str, bool | str | Sequence[str]]) -> list[str]:
    flags = []
    for name, value in options.items():
        if isinstance(value, bool):
            flags += [f"--{name}"] if value else []
        else:
            items = [value] if isinstance(value, str) else value
            flags += [f"--{name}={item}" for item in items if item]
    return flags


@contextmanager
def _parameters_flag(parameters: Mapping[str, Any] | None) -> Iterator[str]:
    """Parameters go into a file, because other users could read them on a command line."""
    with tempfile.NamedTemporaryFile("w", suffix=".json", encoding="utf-8") as file:
        file.write(dump_json({name: _encode(value) for name, value in (parameters or {}).items()}))
        file.flush()
        yield f"--params={file.name}"


def _encode(value: Any) -> Any:
    if isinstance(value, RunResult):
        return value.encoded(to_text(value.default))
    return to_text(value)


def _warn(response: Any) -> Any:
    for warning in response["warnings"]:
        warnings.warn(warning, stacklevel=3)
    return response
