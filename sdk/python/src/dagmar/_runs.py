"""Runs: how a pipeline is started, and what is known of a run."""

from __future__ import annotations

import json
import os
import pickle
import re
import sys
from collections.abc import AsyncIterator, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypedDict

from dagmar import _places, _program
from dagmar._errors import Error, PipelineError
from dagmar._steps import check_options

if TYPE_CHECKING:
    from dagmar._pipeline import Pipeline


#: The name of a file in the catalog.
_HASH = re.compile("[0-9a-f]{64}$")

#: The beginning of the names of files that hold objects.
_OBJECTS = ".dagmar/objects/"

#: The most files that one command line names.
_BROUGHT_MAX = 1000

#: Characters that JSON takes as they are, and YAML does not.
_CONTROLS = re.compile(r"[\x7f-\x9f\u2028\u2029\ufeff\ufffe\uffff]")


class RunOptions(TypedDict, total=False):
    """Options of a run. They are those of `dagmar run`."""

    parameters: Mapping[str, Any]
    "Values that count more than all others. Each keeps its type."
    parameters_file: str | os.PathLike[str]
    "A file with parameters."
    config: str | os.PathLike[str]
    "A [configuration file](configuration.md)."
    run_id: str
    "The name of the run. Without it, one is made up."
    tag: str
    "A word for the run log."
    use_cached: str
    "An earlier run, whose results are taken where nothing has changed."
    jobs: int
    "The cpus that steps may use at once."
    isolated: bool
    "Each step runs in a copy of the project, as on a cluster."
    on: str
    "The coordinator of a [cluster](cluster.md), or a name from `dagmar context`."
    local: bool
    "Runs in this directory, even if `DAGMAR_ADDR` is set or inside a cluster step."


class RunFailed(Error):
    """A run that has failed or was cancelled. `run` tells more."""

    __module__ = "dagmar"

    def __init__(self, run: Run) -> None:
        super().__init__(run.why())
        self.run = run


class Run:
    """A run by its name: `Run("brave-otter-1")` is one that any program or person has started."""

    def __init__(
        self, id: str, log: dict[str, Any] | None = None, on: str = "", local: bool = False
    ) -> None:
        self.id = id
        self._log = log
        #: The cluster of the run; empty if it is a run of this directory.
        self.on = on
        self._local = local

    @property
    def log(self) -> dict[str, Any]:
        """The run log, as `dagmar show RUN -o json` prints it. That of a run that goes on is read
        anew each time."""
        if self._log is not None:
            return self._log
        log: dict[str, Any] = json.loads(self._ask("show", self.id, "--output", "json"))
        self._log = log if log["status"] != "PROCESSING" else None
        return log

    @property
    def status(self) -> str:
        """`PROCESSING`, `SUCCESS`, `FAIL` or `CANCELLED`."""
        return str(self.log["status"])

    @property
    def parameters(self) -> dict[str, Any]:
        """The parameters at the end, with what the steps returned."""
        return {name: self._whole(value) for name, value in self.log["parameters"].items()}

    @property
    def metrics(self) -> dict[str, Any]:
        """The metrics of all steps. If several steps have tracked one, the last counts."""
        steps = _leaves(self.log["steps"])
        found = {name: one for step in steps for name, one in step["user_defined_metrics"].items()}
        return {name: self._whole(value) for name, value in found.items()}

    @property
    def files(self) -> Mapping[str, Path]:
        """The files that steps have handed on: by name, where each is kept. A file of a cluster is
        brought to this machine when it is first asked for."""
        hashes = self._hashes().items()
        return _Files(self, {name: one for name, one in hashes if not name.startswith(_OBJECTS)})

    def __getitem__(self, name: str) -> Any:
        """The parameter `name`; an object that a step returned is loaded."""
        value, hashes = self._whole(self.log["parameters"][name]), self._hashes()
        objects = {text: hashes[file] for text, file in _objects(value) if file in hashes}
        return _loaded(value, dict(zip(objects, self._paths(list(objects.values())))))

    def _hashes(self) -> dict[str, str]:
        steps = _leaves(self.log["steps"])
        entries = [one for step in steps for one in step["data_catalog"] if one["stage"] == "put"]
        return {one["name"]: one["data_hash"] for one in entries}

    def _paths(self, hashes: list[str]) -> list[Path]:
        """The paths of files in the catalog of this directory, which gets those that it lacks."""
        folder = Path(os.environ.get("DAGMAR_DIR", ".dagmar"), "catalog").absolute()
        missing = [one for one in hashes if not (folder / one).exists()]
        for first in range(0, len(missing), _BROUGHT_MAX):
            self._ask("catalog", "path", *missing[first : first + _BROUGHT_MAX])
        return [folder / one for one in hashes]

    def _whole(self, value: Any) -> Any:
        """The value with its large parts, for which the run log has only hashes."""
        if isinstance(value, list):
            return [self._whole(one) for one in value]
        if not isinstance(value, dict):
            return value
        if set(value) != {"dagmar_value", "bytes"} or not _HASH.match(str(value["dagmar_value"])):
            return {name: self._whole(one) for name, one in value.items()}
        return json.loads(self._paths([value["dagmar_value"]])[0].read_bytes())

    def output(self, step: str = "") -> str:
        """What the steps wrote, or one of them."""
        return self._ask("logs", f"{self.id}/{step}" if step else self.id)

    def watch(self) -> Run:
        """Shows the progress until the run ends. Raises RunFailed if it does not succeed."""
        return self._followed("wait", self.id)

    def retry(self, *steps: str) -> Run:
        """Runs the failed steps again, or those that are named, and all that follows from them."""
        named = [word for step in steps for word in ("--step", step)]
        return self._followed("retry", self.id, *named)

    def cancel(self) -> None:
        """Ends the run."""
        self._ask("cancel", self.id)

    def _followed(self, *words: str) -> Run:
        self._log = None
        code, log = _program.follow([*words, "--output", "json", *self._where()])
        return ended(code, log, self.on, self._local)

    def _ask(self, *words: str) -> str:
        return _program.ask([*words, *self._where()])

    def _where(self) -> list[str]:
        return ["--on", self.on] if self.on else ["--local"] if self._local else []

    def why(self) -> str:
        """How the run stands, in a sentence that names failed steps."""
        steps = _leaves(self.log["steps"])
        failed = [_reason(step) for step in steps if step["status"] == "FAIL"]
        more = f" and {len(failed) - 3} more" if len(failed) > 3 else ""
        named = ": " + ", ".join(failed[:3]) + more if failed else ""
        return f"{self.id} {_WORDS[self.status]}{named}"

    def __repr__(self) -> str:
        return f"<Run {self.id!r}{' ' + self.status if self._log else ''}>"


_WORDS = {
    "PROCESSING": "goes on",
    "SUCCESS": "has succeeded",
    "FAIL": "has failed",
    "CANCELLED": "was cancelled",
}


class Written(Run):
    """A file for another engine, as the configuration wants it. No run has begun yet."""

    def __init__(self, file: str) -> None:
        super().__init__("")
        self.file = Path(file)

    def _where(self) -> list[str]:
        raise Error(
            f"no run has begun: {self.file} was written for another engine, which starts runs of it"
        )

    def __repr__(self) -> str:
        return f"<Written {str(self.file)!r}>"


class _Files(Mapping[str, Path]):
    def __init__(self, run: Run, hashes: dict[str, str]) -> None:
        self._run, self._hashes = run, hashes

    def __getitem__(self, name: str) -> Path:
        return self._run._paths([self._hashes[name]])[0]

    def __contains__(self, name: object) -> bool:
        return name in self._hashes

    def __iter__(self) -> Iterator[str]:
        return iter(self._hashes)

    def __len__(self) -> int:
        return len(self._hashes)

    def __repr__(self) -> str:
        return f"<files {list(self)}>"


def _objects(value: Any) -> Iterator[tuple[str, str]]:
    """The texts that stand for objects in a value, each with the name of its file."""
    if isinstance(value, list):
        for one in value:
            yield from _objects(one)
    elif isinstance(value, str) and value.startswith("object of type "):
        yield value, _OBJECTS + value.partition(" in ")[2]


def _loaded(value: Any, paths: dict[str, Path]) -> Any:
    if isinstance(value, list):
        return [_loaded(one, paths) for one in value]
    if not isinstance(value, str) or value not in paths:
        return value
    # Steps know the classes of this program under the name of its file.
    sys.modules.setdefault(Path(_places.program()).stem, sys.modules["__main__"])
    return pickle.loads(paths[value].read_bytes())


def _leaves(steps: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """The steps that hold no others, at any depth; those of one group in the order of their ends.
    The run log has them in the order of their declaration."""
    for step in sorted(steps.values(), key=lambda step: step.get("ended_index") or 0):
        if not step["branches"]:
            yield step
        for branch in step["branches"].values():
            yield from _leaves(branch["steps"])


def _reason(step: Mapping[str, Any]) -> str:
    attempts = step["attempts"]
    message = attempts[-1]["message"] if attempts else step["message"]
    return f"`{step['internal_name']}`" + (f" ({message})" if message else "")


def ended(code: int, log: dict[str, Any], on: str = "", local: bool = False) -> Run:
    """A run that has succeeded, or the file that was written instead."""
    if "written" in log:
        return Written(log["written"])
    run = Run(log["run_id"], log, on, local)
    if code != 0:
        raise RunFailed(run)
    return run


def start(pipeline: Pipeline, options: RunOptions) -> Run:
    """Runs a pipeline to its end."""
    code, log = _program.follow(_words(options), _sent(pipeline, options))
    return ended(code, log, options.get("on", ""), options.get("local", False))


def submit(pipeline: Pipeline, options: RunOptions) -> Run:
    """Starts a run that goes on without this program."""
    words = [*_words(options), "--detach", "--quiet"]
    _, answer = _program.follow(words, _sent(pipeline, options))
    if "written" in answer:
        return Written(answer["written"])
    return Run(answer["run_id"], None, options.get("on", ""), options.get("local", False))


def stream(
    pipeline: Pipeline, options: RunOptions, with_source: bool = False
) -> AsyncIterator[Any]:
    """Runs a pipeline, and yields the events of its steps."""
    from dagmar import _events

    words = [_program.path(), *_words(options), "--logs"]
    end = lambda code, log: ended(code, log, options.get("on", ""), options.get("local", False))
    return _events.stream(words, _sent(pipeline, options), end, with_source)


def text_of(pipeline: Pipeline) -> str:
    """The document that the program reads."""
    # Each step has a line of its own, so that a mistake in it can be found.
    return _json(pipeline.document(), indent=0)


def _json(value: Any, indent: int | None = None) -> str:
    try:
        text = json.dumps(
            value, indent=indent, ensure_ascii=False, allow_nan=False, default=_as_text
        )
    except (TypeError, ValueError) as error:
        raise PipelineError(str(error)) from None
    return _CONTROLS.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


def _as_text(value: Any) -> Any:
    for method in ("isoformat", "__fspath__"):
        if hasattr(value, method):
            return getattr(value, method)()
    raise TypeError(f"{value!r} cannot stand in a pipeline; write text, a number, a list or a dict")


def _sent(pipeline: Pipeline, options: RunOptions) -> str:
    """The stdin of a run: a line with its parameters, which other users must not see among the
    processes, and the pipeline."""
    return f"{_json(dict(options.get('parameters') or {}))}\n{text_of(pipeline)}"


def _words(options: RunOptions) -> list[str]:
    """The command line of a run."""
    check_options("a run", options, RunOptions)
    words = ["run", "-", "--stdin-parameters", "--output", "json"]
    named = {
        "--on": options.get("on"),
        "--params": options.get("parameters_file"),
        "--config": options.get("config"),
        "--run-id": options.get("run_id"),
        "--tag": options.get("tag"),
        "--use-cached": options.get("use_cached"),
        "--jobs": options.get("jobs"),
        "--stdin-filename": _places.program(),
    }
    for option, value in named.items():
        words += [option, str(value)] if value else []
    words += ["--isolated"] if options.get("isolated") else []
    words += ["--local"] if options.get("local") else []
    return words
