"""Deployed pipelines: deploying one, starting it by name, and backfills."""

from __future__ import annotations

import json
import tempfile
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import date
from typing import TYPE_CHECKING, Any, Literal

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


class Backfill:
    """A handle to a backfill. `partitions` has the keys of those that it runs.

    `id` is None after a dry run, and if no partition matches. There is then nothing to wait for.
    """

    def __init__(self, target: Target, pipeline: str, response: Mapping[str, Any]) -> None:
        self._target, self._pipeline = target, pipeline
        self.id: int | None = response["backfill"] and response["backfill"]["id"]
        self.partitions: list[str] = [partition["key"] for partition in response["partitions"]]

    @property
    def status(self) -> str:
        """`running`, `paused`, `cancelled` or `finished`."""
        return "finished" if self.id is None else str(self._summary()["state"])

    def wait(self) -> Backfill:
        """Waits for the last run. Raises `Error` if one has failed, or after `cancel`."""
        try:
            self._command("wait")
        except Error:
            summary = self._summary()
            subject = f"backfill {self.id} of {self._pipeline}"
            if summary["state"] == "cancelled":
                raise Error(f"{subject} was cancelled") from None
            if summary["state"] == "finished" and summary["failed"]:
                raise Error(
                    f"{subject} has failed for {summary['failed']} of {len(self.partitions)}"
                    ' partitions; to run them again, repeat it with `only="failed"`'
                ) from None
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
        return f"<Backfill {self.id} of {self._pipeline!r}: {len(self.partitions)} partitions>"

    def _command(self, action: str) -> None:
        if self.id is not None:
            self._target.query_json("backfill", action, str(self.id))

    def _summary(self) -> Any:
        for summary in self._target.query_json("backfill", "ls", self._pipeline):
            if summary["id"] == self.id:
                return summary
        raise Error(f"backfill {self.id} of {self._pipeline} no longer exists")


def deploy(
    pipeline: PipelineFunction[..., Any],
    parameters: Mapping[str, Any] | None = None,
    *,
    name: str = "",
    unset: Sequence[str] = (),
    replace: bool = False,
    dry_run: bool = False,
    on: str = "",
    namespace: str = "",
) -> Deployment:
    """Stores a new version of a pipeline on a cluster, like `dagmar deploy`.

    The pipeline is loaded from its file. Parameters keep the values that earlier deployments have
    given them, unless they are set again or listed in `unset`.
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
    flags = _flags({"name": name, "unset": unset, "replace": replace, "dry-run": dry_run})
    args = ["deploy", f"{definition.file}:{definition.name}", *flags, "--output=json"]
    target = Target(on, namespace=namespace)
    with _parameters_flag(parameters) as flag:
        response = _warn(json.loads(target.query(*args, flag, env=binary.environment())))
    summary = response["pipeline"]
    return Deployment(
        summary["name"], summary["version"], response["is_changed"], response["changes"]
    )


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
    pipeline: PipelineFunction[..., Any] | str,
    first: date | str,
    last: date | str,
    *,
    max_runs: int = 3,
    only: Literal["missing", "failed"] | None = None,
    steps: Sequence[str] = (),
    dry_run: bool = False,
    on: str = "",
    namespace: str = "",
) -> Backfill:
    """Runs a deployed pipeline for the partitions from `first` to `last`, both included.

    It returns immediately, and the coordinator starts up to `max_runs` runs at a time. With
    `steps`, it reruns only these and their dependents in the latest run of each partition.
    """
    stop_if_imported()
    if only not in (None, "missing", "failed"):
        raise PipelineError(f'`only` takes "missing" or "failed", not {only!r}')
    target, name = Target(on, namespace=namespace), _name(pipeline)
    flags = _flags({"max": str(max_runs), "step": steps, "dry-run": dry_run})
    flags += [f"--{only}"] if only else []
    response = target.query_json("backfill", name, f"{to_text(first)}..{to_text(last)}", *flags)
    return Backfill(target, name, _warn(response))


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
        file.write(dump_json({name: to_text(value) for name, value in (parameters or {}).items()}))
        file.flush()
        yield f"--params={file.name}"


def _warn(response: Any) -> Any:
    for warning in response["warnings"]:
        warnings.warn(warning, stacklevel=3)
    return response
