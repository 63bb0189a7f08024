"""Runs, and lists of them."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, overload

from dagmar.client import launch, steps, tables
from dagmar.client.binary import OUTLINE_FLAG, Response, Target
from dagmar.client.run_log import parse_time
from dagmar.client.steps import RunStep, Snapshot
from dagmar.client.stored import LazyValues, Store, decode_name, visible
from dagmar.errors import Error, printable

if TYPE_CHECKING:
    from dagmar.authoring.dynamic import DynamicFunction
    from dagmar.authoring.pipelines import PipelineFunction

_END_PHRASES = {
    "succeeded": "succeeded",
    "stale": "is stale",
    "failed": "failed",
    "cancelled": "was cancelled",
}
_SUCCESSES = ("succeeded", "stale")

#: How many run logs are requested at once.
_CONCURRENT_QUERIES = 8

#: Executes the arguments of `dagmar retry` for a run with the definitions of this process. The last
#: argument is whether to show the output of steps.
Retry = Callable[["Run", Sequence[str], bool], Response]

#: How the failed runs of a notebook are retried with its current cells, by their places and IDs.
_FAILED_IN_NOTEBOOK: dict[tuple[Target, str], Retry | None] = {}


class RunFailed(Error):
    """The run failed or was cancelled. The attribute `run` has the details."""

    __module__ = "dagmar"

    def __init__(self, run: Run, *, is_brief: bool = False) -> None:
        super().__init__(run._describe(is_brief=is_brief) + run._offer_retry())
        self.run = run


class Run:
    """A handle to a run. `Run("brave-otter-1")` refers to an existing run by its ID."""

    def __init__(self, id: str, on: str = "", local: bool = False, namespace: str = "") -> None:
        self.id = id
        self._location = Target(on, local, namespace)
        self._store = Store(self._location)
        self._retry = _FAILED_IN_NOTEBOOK.get((self._location, id))
        #: `Program.globals`, until this process has seen the end of the run that it has submitted.
        self._globals: Mapping[str, str] | None = None
        #: What is known about the run and cannot change, because the run has ended.
        self._final: dict[str, Any] = {}

    @classmethod
    def _at(cls, target: Target, id: str, retry: Retry | None = None) -> Run:
        run = cls(id)
        run._location, run._store, run._retry = target, Store(target), retry
        return run

    @property
    def on(self) -> str:
        """The cluster of the run, if one was named."""
        return self._location.on

    @property
    def log(self) -> dict[str, Any]:
        """The run log, as `dagmar show RUN -o json` prints it. Refreshed until the run ends."""
        return self._snapshot().log

    @property
    def status(self) -> str:
        """`running`, `succeeded`, `stale`, `failed` or `cancelled`.

        A `stale` run has succeeded, but something that it was built from has changed since. A run
        that needs somebody to act is `paused`, `awaiting_approval` or `interrupted`, and one that
        waits for other runs of its deployed pipeline is `queued`. Once the run has ended, this
        object keeps the status that it has read; `Run(id)` reads it again.
        """
        return str(self._summary()["state"])

    @property
    def tag(self) -> str:
        """The label that the run was started with."""
        return str(self._summary()["tag"])

    @property
    def submitted(self) -> datetime:
        """When the run, or its latest retry, was submitted."""
        return parse_time(self._summary()["submitted"])

    @property
    def duration(self) -> timedelta | None:
        """How long the run, or its latest retry, took; None until it has ended."""
        summary = self._summary()
        if not summary["ended"]:
            return None
        return parse_time(summary["ended"]) - parse_time(summary["submitted"])

    @property
    def result(self) -> Any:
        """What the pipeline returns. Waits for the run, and raises `RunFailed` unless it succeeds.

        Files and directories are temporary copies, which last until the program ends.
        """
        if "result" not in self._final:
            # `wait` prints nothing for a run that is known to have ended.
            self._outline()
            self.wait()
            self._final["result"] = self._store.load(self._stored_result())
        return self._final["result"]

    @property
    def parameters(self) -> Mapping[str, Any]:
        """The arguments of a `@pipeline`. For other pipelines, all final parameters as JSON.

        Dates, times and enums are text, as `-p` takes them.
        """
        log = self._outline().log
        if _is_from_function(log):
            return LazyValues(self._store, visible(log["parameters_at_start"]))
        return dict(self._store.expand(visible(log["parameters"])))

    @property
    def metrics(self) -> dict[str, Any]:
        """The last value of each metric.

        A metric of several steps, or of the items of a map, is a dictionary by step.
        """
        return steps.metrics_by_name(self._metrics())

    @property
    def steps(self) -> list[RunStep]:
        """The steps at the top level of the pipeline."""
        return [RunStep(self, node.path) for node in self._snapshot().root.parts]

    @property
    def files(self) -> Mapping[str, Path]:
        """The path of each file that `dagmar catalog ls -r` lists. It is fetched on first use."""
        hashes = {
            decode_name(row.get("path_bytes", row["path"])): row["sha256"]
            for row in self._target.query_json("catalog", "ls", self.id, "-r")
            if row["type"] == "file" and "sha256" in row
        }
        return _Artifacts(self, hashes)

    def __getitem__(self, name: str) -> Any:
        """The step with this name or path, as a `RunStep`.

        Unless the run is of a `@pipeline`, the final value of a parameter takes precedence.
        """
        log = self._outline().log
        if not _is_from_function(log) and name in log["parameters"]:
            return self._store.load(log["parameters"][name])
        return RunStep(self, steps.find(self._snapshot().root, name).path)

    #: Without this, Python would iterate by calling `__getitem__` with numbers.
    __iter__ = None

    def to_pandas(self) -> Any:
        """A data frame with a row for each step: its arguments, status, metrics and result."""
        snapshot = self._snapshot()
        return steps.steps_frame(self, snapshot, snapshot.root.parts, snapshot.root)

    def history(self, all_attempts: bool = False) -> Any:
        """A data frame with a row for each logged value, beside the arguments of its step."""
        return steps.history_frame(self, "", all_attempts)

    def usage(self, all_attempts: bool = False) -> Any:
        """A data frame with the CPUs, memory and GPU use of running and ended steps over time."""
        return steps.usage_frame(self, "", all_attempts)

    def output(self, step: str = "") -> str:
        """Returns the log of one step, or of all steps."""
        return self._target.query("logs", f"{self.id}/{step}" if step else self.id)

    def wait(self, timeout: float | None = None, logs: bool = False) -> Run:
        """Shows the progress until the run ends. Raises `RunFailed` unless it succeeds.

        After `timeout` seconds it raises `Error`, and the run continues.
        """
        if "outline" in self._final and not logs and not self._globals:
            if self.status not in _SUCCESSES:
                raise RunFailed(self)
            return self
        flags = [] if timeout is None else [f"--timeout={round(timeout * 1000)}ms"]
        return self._finish(self._follow(flags, logs))

    def retry(
        self,
        *steps: str,
        keep_successful: bool = False,
        downstream: bool = False,
        rebuild_inputs: bool = False,
        logs: bool = True,
    ) -> Run:
        """Retries the failed and the changed steps, or the named ones, and everything downstream.

        It uses the current code: that of the files, or in a notebook that of the cells. A run of
        another session that was found by a name or an ID uses its recorded cells, and says so. With
        `keep_successful`, changed inputs do not make a successful step run again. `downstream`
        then rebuilds all that depends on the run's partition in deployed pipelines, and waits.
        `rebuild_inputs` adds to that as in `backfill`.
        """
        args = ["retry", self.id, *(f"--step={step}" for step in steps)]
        if keep_successful:
            args.append("--keep-successful")
        if downstream:
            args.append("--downstream")
        if rebuild_inputs:
            args.append("--rebuild-inputs")
        try:
            if self._retry is None:
                response = self._target.follow(args, logs=logs)
            else:
                response = self._retry(self, args, logs)
        finally:
            self._final.clear()
        if downstream and response.code != 0 and response.body.get("state") in _SUCCESSES:
            raise Error(
                f"{self.id} has succeeded, but not all that depends on it was rebuilt;"
                " see `dagmar backfill ls`"
            )
        return self._finish(response)

    def cancel(self) -> None:
        """Cancels the run."""
        self._target.query("cancel", self.id)

    def alias(self, name: str, step: str = "", *, output: str = "", message: str = "") -> None:
        """Points an alias such as `churn@prod` at the result of the run, or of one step.

        `output` selects one of several values or files. `dg.ref(name)` uses the alias.
        """
        target = f"{self.id}/{step}" if step else self.id
        if output:
            target += f":{output}"
        self._target.query("catalog", "alias", name, target, f"--message={message}")

    def invalidate(self, reason: str) -> list[str]:
        """Marks the run's results as bad. Returns the IDs of the runs that this makes stale."""
        # The command takes only a full ID.
        run = self._summary()["run_id"]
        report = self._target.query_json("catalog", "invalidate", run, f"--message={reason}")
        self._final.clear()
        return list(dict.fromkeys(stale["run_id"] for stale in report["stale_runs"]))

    def why(self) -> str:
        """Summarizes the status of the run, with the steps that failed."""
        return self._describe(is_brief=False)

    def _describe(self, *, is_brief: bool) -> str:
        outline = self._outline()
        state = outline.log["state"]
        phrase = _END_PHRASES.get(state, f"is {state.replace('_', ' ')}")
        failures = ""
        if state not in _SUCCESSES:
            failures = steps.describe_failures(outline.root, is_brief=is_brief)
        return printable(f"{self.id} {phrase}{failures}")

    def __repr__(self) -> str:
        return f"<Run {self.id!r}{' ' + self.status if self._final else ''}>"

    def _repr_mimebundle_(self, **_: object) -> dict[str, str]:
        from dagmar.client import displays

        return displays.bundle(self, "text/html", lambda: displays.run(self))

    @property
    def _target(self) -> Target:
        return self._location

    def _finish(self, response: Response, *, has_printed: bool = True) -> Run:
        """Takes the response of a command that has waited for the run. Raises if it has failed.

        If the command `has_printed` the output of the failed step, the exception omits it.
        """
        outline = self._remember(response.body)
        if response.code == 0:
            return self
        for step in outline.root.failures()[:1]:
            if error := response.exceptions.get(step.path):
                note = f"raised by the step `{step.path}` of the run {self.id}"
                note += self._offer_retry()
                # `add_note` needs Python 3.11.
                vars(error).setdefault("__notes__", []).append(note)
                raise error
        raise RunFailed(self, is_brief=has_printed)

    def _offer_retry(self) -> str:
        """The advice for a notebook, in which the exception has kept `run` from being assigned."""
        # Only interactive interpreters define a prompt, including those of IPython.
        if not hasattr(sys, "ps1"):
            return ""
        place = self._location
        _FAILED_IN_NOTEBOOK[place, self.id] = self._retry
        options = {"on": place.on, "local": place.local, "namespace": place.namespace}
        keywords = "".join(f", {name}={value!r}" for name, value in options.items() if value)
        return f"\nto continue after a fix: run = dg.Run({self.id!r}{keywords}).retry()"

    def _wait_silently(self) -> None:
        self._remember(self._follow(["--quiet"], logs=False).body)

    def _follow(self, flags: Sequence[str], logs: bool) -> Response:
        response = self._target.follow(["wait", self.id, *flags], logs=logs, hashes=self._globals)
        self._globals = None
        return response

    def _snapshot(self) -> Snapshot:
        snapshot: Snapshot | None = self._final.get("snapshot")
        if snapshot is None:
            snapshot = self._remember(self._target.query_json("show", self.id))
            if snapshot.log["state"] in _END_PHRASES:
                self._final["snapshot"] = snapshot
        return snapshot

    def _outline(self) -> Snapshot:
        """Like `_snapshot`, but it may lack the items, calls and branches that have not failed."""
        outline: Snapshot | None = self._final.get("outline")
        return outline or self._remember(self._target.query_json("show", self.id, OUTLINE_FLAG))

    def _remember(self, log: dict[str, Any]) -> Snapshot:
        # The ID may have been a prefix, or `@latest`.
        self.id, snapshot = log["run_id"], Snapshot(log, self._store)
        if log["state"] in _END_PHRASES:
            # Somebody may have retried the run since its whole log was read.
            self._final.pop("snapshot", None)
            self._final.update(outline=snapshot, summary=log)
        return snapshot

    def _summary(self) -> Mapping[str, Any]:
        """The fields that the run log shares with a row of `dagmar ls`."""
        return self._final.get("summary") or self._outline().log

    def _metrics(self) -> list[dict[str, Any]]:
        has_ended, rows = bool(self._final), self._final.get("metrics")
        if rows is None:
            rows = self._target.query_json("metrics", self.id)
            if has_ended:
                self._final["metrics"] = rows
        return list(rows)

    def _stored_result(self, log: Mapping[str, Any] | None = None) -> Any:
        log = log or self._outline().log
        if log["state"] not in _SUCCESSES:
            return None
        return self._store.resolve(log.get("result"), log["parameters"])


class ExportedWorkflow(Run):
    """Returned instead of a run if the configuration selects another engine, such as Argo."""

    def __init__(self, file: str) -> None:
        super().__init__("")
        self.file = Path(file)

    def __repr__(self) -> str:
        return f"<ExportedWorkflow {str(self.file)!r}>"

    def _repr_mimebundle_(self, **_: object) -> dict[str, str]:
        return {"text/plain": repr(self)}

    @property
    def _target(self) -> Target:
        raise Error(f"no run was started: {self.file} was exported for another engine")

    def _finish(self, response: Response, *, has_printed: bool = True) -> Run:
        return self


class RunList(Sequence[Run]):
    """The runs that `runs` has found, newest first."""

    def __init__(
        self, target: Target, summaries: Sequence[Mapping[str, Any]], retry: Retry | None = None
    ) -> None:
        self._target, self._summaries, self._retry = target, summaries, retry
        self._runs = [Run._at(target, summary["run_id"], retry) for summary in summaries]
        for index, summary in enumerate(summaries):
            if summary["state"] in _END_PHRASES:
                self._runs[index]._final["summary"] = summary

    def to_pandas(self) -> Any:
        """A data frame with a row for each run: its status, parameters, metrics and result."""
        from concurrent.futures import ThreadPoolExecutor

        tables.pandas()
        with ThreadPoolExecutor(_CONCURRENT_QUERIES) as pool:
            loaded = list(pool.map(lambda run: (run, run._outline().log, run.metrics), self._runs))
        store = Store(self._target)
        results = tables.result_cells(store, [run._stored_result(log) for run, log, _ in loaded])
        rows = [
            {
                tables.OWN: {
                    "status": log["state"],
                    "tag": log["tag"],
                    "submitted": parse_time(log["submitted"]),
                    "duration": steps.seconds(run.duration),
                },
                "parameter": tables.argument_cells(store, visible(log["parameters_at_start"])),
                "metric": {name: it for name, it in metrics.items() if not isinstance(it, dict)},
                "result": results[index],
            }
            for index, (run, log, metrics) in enumerate(loaded)
        ]
        return tables.data_frame(rows, [run.id for run in self._runs], "run")

    @overload
    def __getitem__(self, index: int) -> Run: ...

    @overload
    def __getitem__(self, index: slice) -> RunList: ...

    def __getitem__(self, index: int | slice) -> Run | RunList:
        if isinstance(index, slice):
            return RunList(self._target, self._summaries[index], self._retry)
        return self._runs[index]

    def __len__(self) -> int:
        return len(self._runs)

    def __repr__(self) -> str:
        return repr(self._runs)

    def _repr_mimebundle_(self, **_: object) -> dict[str, str]:
        from dagmar.client import displays

        return displays.bundle(self, "text/html", lambda: displays.run_list(self._summaries))


def runs(
    pipeline: PipelineFunction[..., Any] | DynamicFunction[..., Any] | str | None = None,
    *,
    status: str | Sequence[str] = (),
    tag: str = "",
    limit: int | None = None,
    on: str = "",
    local: bool = False,
    namespace: str = "",
) -> RunList:
    """Returns the runs of this directory or of a cluster, newest first.

    `pipeline` is a pipeline or its name. `status` is one or several of `queued`, `running`,
    `succeeded`, `failed`, `cancelled` and `interrupted`. `succeeded` includes the `stale` runs. A
    step on a cluster cannot list that cluster's runs; it gets their results through `ref`.
    """
    has_target = on or local or os.environ.get("DAGMAR_ADDR")
    if os.environ.get("DAGMAR_ON_CLUSTER") and not has_target:
        raise Error(
            "`dg.runs()` cannot see the runs of the cluster from inside a step; to use the result"
            ' of another run, give the pipeline a reference, such as `model=dg.ref("train@latest")`'
            " (see `dagmar help references`)"
        )
    if pipeline is None or isinstance(pipeline, str):
        name, retry = pipeline, None
    else:
        name, retry = pipeline.name, partial(launch.retry, pipeline)
    statuses = [status] if isinstance(status, str) else status
    filters = [("pipeline", name), ("tag", tag), *(("state", it) for it in statuses)]
    flags = [f"--{flag}={value}" for flag, value in filters if value]
    target = Target(on, local, namespace)
    return RunList(target, target.query_json("ls", "--all", *flags)[:limit], retry)


class _Artifacts(Mapping[str, Path]):
    def __init__(self, run: Run, hashes: dict[str, str]) -> None:
        self._run, self._hashes = run, hashes

    def __getitem__(self, name: str) -> Path:
        path = self._run._store.catalog / self._hashes[name]
        if path.exists():
            return path
        # By name, because a hash does not show which pack has a small file.
        return Path(self._run._target.query_json("catalog", "path", f"{self._run.id}:{name}")[0])

    def __contains__(self, name: object) -> bool:
        return name in self._hashes

    def __iter__(self) -> Iterator[str]:
        return iter(self._hashes)

    def __len__(self) -> int:
        return len(self._hashes)

    def __repr__(self) -> str:
        return f"<files {list(self)}>"


def _is_from_function(log: Mapping[str, Any]) -> bool:
    """Whether the run is of a `@pipeline`, whose document always has a `result`."""
    return "result" in log
