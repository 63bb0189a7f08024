"""Starts runs, and gives access to their results."""

from __future__ import annotations

import atexit
import json
import os
import re
import shutil
import sys
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypedDict

from dagmar.authoring import locations
from dagmar.authoring.options import check_options
from dagmar.client import binary
from dagmar.errors import Error, PipelineError
from dagmar.runtime import data, objects
from dagmar.runtime.values import references

if TYPE_CHECKING:
    from dagmar.compat.pipeline import Pipeline


#: The content hash that names a file in the catalog.
_HASH = re.compile("[0-9a-f]{64}$")

#: Limits the length of a command line.
_MAX_FILES_PER_DOWNLOAD = 1000

#: Characters that JSON allows unescaped and YAML does not.
_YAML_UNSAFE = re.compile(r"[\x7f-\x9f\u2028\u2029\ufeff\ufffe\uffff]")

_STATUS_PHRASES = {
    "PROCESSING": "is running",
    "SUCCESS": "succeeded",
    "FAIL": "failed",
    "CANCELLED": "was cancelled",
}


class RunOptions(TypedDict, total=False):
    """Options for a run. They correspond to the flags of `dagmar run`."""

    parameters: Mapping[str, Any]
    "Parameter values. They keep their types and override all other sources."
    parameters_file: str | os.PathLike[str]
    "A file with parameter values."
    config: str | os.PathLike[str]
    "A [configuration file](configuration.md)."
    run_id: str
    "The ID of the run. By default one is generated."
    tag: str
    "A label for the run log."
    use_cached: str
    "An earlier run whose results are reused for unchanged steps."
    jobs: int
    "The number of CPUs that steps may use at once."
    isolated: bool
    "Run each step in a copy of the project, as on a cluster."
    trace: bool
    "Record which files each step reads and writes."
    on: str
    "The address of a cluster, or a name from `dagmar context`."
    local: bool
    "Run in this directory, even if `DAGMAR_ADDR` is set or inside a step on a cluster."


class RunFailed(Error):
    """The run failed or was cancelled. The attribute `run` has the details."""

    __module__ = "dagmar"

    def __init__(self, run: Run) -> None:
        super().__init__(run.why())
        self.run = run


class Run:
    """A handle to a run. `Run("brave-otter-1")` refers to an existing run by its ID."""

    def __init__(
        self, id: str, log: dict[str, Any] | None = None, on: str = "", local: bool = False
    ) -> None:
        self.id = id
        self._log = log
        #: The cluster of the run; "" for a run in this directory.
        self.on = on
        self._local = local

    @property
    def log(self) -> dict[str, Any]:
        """The run log, as `dagmar show RUN -o json` prints it. Refreshed until the run ends."""
        if self._log is not None:
            return self._log
        log: dict[str, Any] = json.loads(self._query("show", self.id, "--output", "json"))
        self._log = log if log["status"] != "PROCESSING" else None
        return log

    @property
    def status(self) -> str:
        """`PROCESSING`, `SUCCESS`, `FAIL` or `CANCELLED`."""
        return str(self.log["status"])

    @property
    def parameters(self) -> dict[str, Any]:
        """The final parameters, including the values that steps returned."""
        return {name: self._expand(value) for name, value in self.log["parameters"].items()}

    @property
    def metrics(self) -> dict[str, Any]:
        """The metrics of all steps. If several steps track the same name, the last one wins."""
        metrics = {}
        for step in _leaf_steps(self.log["steps"]):
            metrics.update(step["user_defined_metrics"])
        return {name: self._expand(value) for name, value in metrics.items()}

    @property
    def files(self) -> Mapping[str, Path]:
        """The path of each file that `dagmar catalog ls -r` lists. It is fetched on first use."""
        listing = json.loads(self._query("catalog", "ls", self.id, "-r", "--output", "json"))
        hashes = {
            _decode_name(row.get("path_bytes", row["path"])): row["sha256"]
            for row in listing
            if row["type"] == "file" and "sha256" in row
        }
        return _Artifacts(self, hashes)

    def __getitem__(self, name: str) -> Any:
        """The final value of a parameter. Objects are loaded, and files and directories are paths.

        These paths are temporary copies, which last until the program ends.
        """
        value = self._with_paths(self._expand(self.log["parameters"][name]))
        hashes = [reference["sha256"] for reference in references(value)]
        paths = dict(zip(hashes, self._download(hashes)))
        return data.replace_references(value, lambda it: _load_object(paths[it["sha256"]]))

    def output(self, step: str = "") -> str:
        """Returns the log of one step, or of all steps."""
        return self._query("logs", f"{self.id}/{step}" if step else self.id)

    def watch(self) -> Run:
        """Shows the progress until the run ends. Raises `RunFailed` unless it succeeds."""
        return self._follow("wait", self.id)

    def retry(self, *steps: str, keep_successful: bool = False) -> Run:
        """Retries the failed and the changed steps, or the named ones, and everything downstream.

        With `keep_successful`, changed inputs do not make a successful step run again.
        """
        flags = [arg for step in steps for arg in ("--step", step)]
        if keep_successful:
            flags.append("--keep-successful")
        return self._follow("retry", self.id, *flags)

    def cancel(self) -> None:
        """Cancels the run."""
        self._query("cancel", self.id)

    def why(self) -> str:
        """Summarizes the status of the run, with the steps that failed."""
        steps = _leaf_steps(self.log["steps"])
        failures = [_describe_failure(step) for step in steps if step["status"] == "FAIL"]
        more = f" and {len(failures) - 3} more" if len(failures) > 3 else ""
        details = ": " + ", ".join(failures[:3]) + more if failures else ""
        return f"{self.id} {_STATUS_PHRASES[self.status]}{details}"

    def __repr__(self) -> str:
        return f"<Run {self.id!r}{' ' + self.status if self._log else ''}>"

    def _download(self, hashes: list[str]) -> list[Path]:
        """The paths of files in the local catalog, after downloading any that are missing."""
        catalog = _catalog_dir()
        missing = [digest for digest in hashes if not (catalog / digest).exists()]
        for start in range(0, len(missing), _MAX_FILES_PER_DOWNLOAD):
            self._query("catalog", "path", *missing[start : start + _MAX_FILES_PER_DOWNLOAD])
        return [catalog / digest for digest in hashes]

    def _with_paths(self, value: Any) -> Any:
        """Replaces file and directory values by copies, which last until the program ends."""
        found: list[dict[str, Any]] = []
        _replace_files(value, found.append)
        if not found:
            return value
        directory = tempfile.mkdtemp(prefix="dagmar-")
        atexit.register(shutil.rmtree, directory, ignore_errors=True)
        command = ["catalog", "get-values", directory, *self._target_flags()]
        binary.query(command, json.dumps(found))
        names = (_decode_name(reference["name"]) for reference in found)
        paths = (Path(directory, str(index), name) for index, name in enumerate(names))
        return _replace_files(value, lambda _: next(paths))

    def _expand(self, value: Any) -> Any:
        """Inlines large values, which the run log stores only as hashes."""
        if isinstance(value, list):
            return [self._expand(item) for item in value]
        if not isinstance(value, dict):
            return value
        if set(value) != {"dagmar_value", "bytes"} or not _HASH.match(str(value["dagmar_value"])):
            return {key: self._expand(item) for key, item in value.items()}
        return json.loads(self._download([value["dagmar_value"]])[0].read_bytes())

    def _follow(self, *args: str) -> Run:
        self._log = None
        code, log = binary.run_with_progress([*args, "--output", "json", *self._target_flags()])
        return _finished({"on": self.on, "local": self._local}, code, log)

    def _query(self, *args: str) -> str:
        return binary.query([*args, *self._target_flags()])

    def _target_flags(self) -> list[str]:
        if self.on:
            return ["--on", self.on]
        return ["--local"] if self._local else []


class ExportedWorkflow(Run):
    """Returned instead of a run if the configuration selects another engine, such as Argo."""

    def __init__(self, file: str) -> None:
        super().__init__("")
        self.file = Path(file)

    def _target_flags(self) -> list[str]:
        raise Error(f"no run was started: {self.file} was exported for another engine")

    def __repr__(self) -> str:
        return f"<ExportedWorkflow {str(self.file)!r}>"


class _Artifacts(Mapping[str, Path]):
    def __init__(self, run: Run, hashes: dict[str, str]) -> None:
        self._run, self._hashes = run, hashes

    def __getitem__(self, name: str) -> Path:
        path = _catalog_dir() / self._hashes[name]
        if path.exists():
            return path
        # By name, because a hash does not show which pack has a small file.
        argument = f"{self._run.id}:{name}"
        return Path(json.loads(self._run._query("catalog", "path", argument, "-o", "json"))[0])

    def __contains__(self, name: object) -> bool:
        return name in self._hashes

    def __iter__(self) -> Iterator[str]:
        return iter(self._hashes)

    def __len__(self) -> int:
        return len(self._hashes)

    def __repr__(self) -> str:
        return f"<files {list(self)}>"


def _load_object(path: Path) -> Any:
    # Steps import this program under its file name, so pickles name its classes that way.
    sys.modules.setdefault(Path(locations.main_script()).stem, sys.modules["__main__"])
    with path.open("rb") as file:
        return objects.read(file)


def _leaf_steps(steps: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """All steps that contain no others. Siblings come in order of completion."""
    for step in sorted(steps.values(), key=lambda step: step.get("ended_index") or 0):
        if not step["branches"]:
            yield step
        for branch in step["branches"].values():
            yield from _leaf_steps(branch["steps"])


def _catalog_dir() -> Path:
    return Path(os.environ.get("DAGMAR_DIR", ".dagmar"), "catalog").absolute()


def _decode_name(name: str | list[int]) -> str:
    """JSON has a name that is not UTF-8 as a list of bytes."""
    return name if isinstance(name, str) else os.fsdecode(bytes(name))


def _replace_files(value: Any, replace: Callable[[dict[str, Any]], Any]) -> Any:
    if isinstance(value, list):
        return [_replace_files(item, replace) for item in value]
    if not isinstance(value, dict):
        return value
    if value.get("dagmar_data") in ("file", "dir"):
        return replace(value)
    return {key: _replace_files(item, replace) for key, item in value.items()}


def _describe_failure(step: Mapping[str, Any]) -> str:
    attempts = step["attempts"]
    message = attempts[-1]["message"] if attempts else step["message"]
    return f"`{step['path']}`" + (f" ({message})" if message else "")


def run(pipeline: Pipeline, options: RunOptions) -> Run:
    code, response = binary.run_with_progress(_run_args(options), _run_stdin(pipeline, options))
    return _finished(options, code, response)


def submit(pipeline: Pipeline, options: RunOptions) -> Run:
    args = [*_run_args(options), "--detach", "--quiet"]
    _, response = binary.run_with_progress(args, _run_stdin(pipeline, options))
    if "written" in response:
        return ExportedWorkflow(response["written"])
    return Run(response["run_id"], None, options.get("on", ""), options.get("local", False))


def stream(pipeline: Pipeline, options: RunOptions, with_source: bool) -> AsyncIterator[Any]:
    from dagmar.client import events

    command = [binary.binary(), *_run_args(options), "--logs"]
    stdin = _run_stdin(pipeline, options)
    return events.stream(command, stdin, partial(_finished, options), with_source)


def _finished(options: RunOptions, code: int, response: dict[str, Any]) -> Run:
    """The result of a command that waited for a run. Raises `RunFailed` unless it succeeded."""
    if "written" in response:
        return ExportedWorkflow(response["written"])
    result = Run(response["run_id"], response, options.get("on", ""), options.get("local", False))
    if code != 0:
        raise RunFailed(result)
    return result


def serialize(pipeline: Pipeline) -> str:
    """The pipeline as JSON that is also valid YAML."""
    # One entry per line lets the compiler map an error back to its step.
    return _dumps(pipeline.document(), indent=0)


def _dumps(value: Any, indent: int | None = None) -> str:
    try:
        text = json.dumps(
            value, indent=indent, ensure_ascii=False, allow_nan=False, default=_to_string
        )
    except (TypeError, ValueError) as error:
        raise PipelineError(str(error)) from None
    return _YAML_UNSAFE.sub(lambda match: f"\\u{ord(match[0]):04x}", text)


def _to_string(value: Any) -> Any:
    for method in ("isoformat", "__fspath__"):
        if hasattr(value, method):
            return getattr(value, method)()
    raise TypeError(f"{value!r} is not valid in a pipeline; use a string, number, list or dict")


def _run_stdin(pipeline: Pipeline, options: RunOptions) -> str:
    """One line of parameters, then the pipeline. Other users could read them on a command line."""
    return f"{_dumps(dict(options.get('parameters') or {}))}\n{serialize(pipeline)}"


def _run_args(options: RunOptions) -> list[str]:
    check_options("a run", options, RunOptions)
    args = ["run", "-", "--stdin-parameters", "--output", "json"]
    flags = {
        "--on": options.get("on"),
        "--params": options.get("parameters_file"),
        "--config": options.get("config"),
        "--run-id": options.get("run_id"),
        "--tag": options.get("tag"),
        "--use-cached": options.get("use_cached"),
        "--jobs": options.get("jobs"),
        "--stdin-filename": locations.main_script(),
    }
    for flag, value in flags.items():
        if value:
            args += [flag, str(value)]
    if options.get("isolated"):
        args.append("--isolated")
    if options.get("trace"):
        args.append("--trace")
    if options.get("local"):
        args.append("--local")
    return args
