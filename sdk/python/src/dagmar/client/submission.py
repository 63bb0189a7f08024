"""Hands a pipeline document to the `dagmar` binary, whichever API has built it."""

from __future__ import annotations

import json
import os
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypedDict

from dagmar.authoring import locations
from dagmar.authoring.yaml import dump_json
from dagmar.client import binary, imports
from dagmar.client.binary import Response, Target
from dagmar.client.runs import ExportedWorkflow, Run
from dagmar.errors import PipelineError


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
    force: bool | Sequence[str]
    "Run all steps, or those with these names, even if they are cached or up to date."
    jobs: int
    "The number of CPUs that steps may use at once."
    isolated: bool
    "Run each step in a copy of the project, as on a cluster."
    trace: bool
    "Record which files each step reads and writes."
    logs: bool
    "Show the output of steps while `run` waits. A `@pipeline` does so by default."
    on: str
    "The address of a cluster, or a name from `dagmar context`."
    namespace: str
    "The namespace on the cluster, instead of `DAGMAR_NAMESPACE` or that of the context."
    local: bool
    "Run in this directory, even if `DAGMAR_ADDR` is set or inside a step on a cluster."


_VALUE_FLAGS = {
    "parameters_file": "--params",
    "config": "--config",
    "run_id": "--run-id",
    "tag": "--tag",
    "use_cached": "--use-cached",
    "jobs": "--jobs",
}
_SWITCHES = {"isolated": "--isolated", "trace": "--trace"}

#: Options that need steps to be processes of their own.
_NOT_INLINE = ("on", "namespace", "isolated", "trace", "jobs")


@dataclass(frozen=True)
class Program:
    """A pipeline with the parameters of one run."""

    document: Mapping[str, Any]
    parameters: Mapping[str, Any]
    #: The file that defines the pipeline, if any.
    file: str
    #: The name by which the CLI can load the pipeline from that file, if any.
    name: str = ""
    #: For an inline run: what its steps call, by their `command`.
    functions: dict[str, Callable[..., Any]] | None = None
    #: The hashes of the globals that its tasks name, as they are in this process.
    globals: Mapping[str, str] | None = None


#: Builds a program again, from the definitions that the process has by then.
Redefine = Callable[[], Program]


def run(program: Program, options: RunOptions, redefine: Redefine | None = None) -> Run:
    target, args = _target(program, options), _run_args(program, options)
    first_line = _parameters_line(program)
    if program.functions is not None:
        # One CPU, so that no step counts the time for which it waits for the calling thread.
        response = _execute_inline(target, [*args, "--jobs", "1"], program, first_line)
    else:
        stdin = first_line + _with_imports(program.document)
        response = target.follow(args, stdin, options.get("logs", False), program.globals)
    return _run_of(target, response, program, redefine)._finish(response)


def submit(program: Program, options: RunOptions, redefine: Redefine | None = None) -> Run:
    if options.get("logs"):
        raise PipelineError("`submit` does not wait for output; call `.wait(logs=True)` on its run")
    target, args = _target(program, options), [*_run_args(program, options), "--detach", "--quiet"]
    response = target.follow(args, _parameters_line(program) + _with_imports(program.document))
    submitted = _run_of(target, response, program, redefine)
    submitted._globals = program.globals
    return submitted


def stream(program: Program, options: RunOptions, with_source: bool) -> AsyncIterator[Any]:
    from dagmar.client import events

    target = _target(program, options)
    flags = ["--output", "json", binary.OUTLINE_FLAG, "--logs"]
    command = target.command([*_run_args(program, options), *flags])
    stdin = _parameters_line(program) + _with_imports(program.document)

    def finish(response: Response) -> None:
        _run_of(target, response, program, None)._finish(response, has_printed=False)

    return events.stream(command, stdin, finish, with_source, program.globals)


def retry_with(
    document: Mapping[str, Any],
    target: Target,
    args: Sequence[str],
    logs: bool,
    hashes: Mapping[str, str] | None,
) -> Response:
    return target.follow([*args, "-"], _with_imports(document), logs, hashes)


def to_yaml(document: Mapping[str, Any]) -> str:
    from dagmar.authoring import yaml

    return yaml.dump(json.loads(_serialize(document)))


def compile(document: Mapping[str, Any], path: str | os.PathLike[str] | None) -> None:
    if path is None:
        args = ["lint", "-", "--for", "any"]
    else:
        args = ["compile", "-", "--output", os.fspath(path)]
    binary.query(args, _serialize(document))


def draw(document: Mapping[str, Any]) -> str:
    """The graph as SVG."""
    return binary.query(["graph", "-", "--output", "svg"], _serialize(document))


def _run_of(target: Target, response: Response, program: Program, redefine: Redefine | None) -> Run:
    if "written" in response.body:
        return ExportedWorkflow(response.body["written"])

    def retry(_: Run, args: Sequence[str], logs: bool) -> Response:
        assert redefine is not None
        current = redefine()
        if current.functions is not None:
            # A section that was generated before is not built again.
            for command, function in (program.functions or {}).items():
                current.functions.setdefault(command, function)
            return _execute_inline(target, [*args, "-"], current)
        return retry_with(current.document, target, args, logs, current.globals)

    # The CLI loads an importable pipeline from its file, which is newer than this process.
    is_in_process = redefine is not None and (program.functions is not None or not program.name)
    return Run._at(target, response.body["run_id"], retry if is_in_process else None)


def _execute_inline(
    target: Target, args: Sequence[str], program: Program, first_line: str = ""
) -> Response:
    from dagmar.client import inline

    assert program.functions is not None
    # The engine does not see the options that `adapt` removes.
    compile(program.document, None)
    stdin = first_line + _serialize(inline.adapt(program.document))
    return inline.execute(target, args, stdin, program.functions)


def _target(program: Program, options: RunOptions) -> Target:
    if program.functions is None:
        on, namespace = options.get("on", ""), options.get("namespace", "")
        return Target(on, options.get("local", False), namespace)
    for name in _NOT_INLINE:
        if options.get(name):
            raise PipelineError(
                f"`inline=True` executes steps in this process, one at a time, so `{name}` cannot"
                " apply; remove one of the two"
            )
    return Target(local=True)


def _run_args(program: Program, options: RunOptions) -> list[str]:
    args = ["run", "-", "--stdin-parameters"]
    values = {flag: options.get(name) for name, flag in _VALUE_FLAGS.items()}
    values.update({"--stdin-filename": program.file, "--stdin-pipeline": program.name})
    args += [f"{flag}={value}" for flag, value in values.items() if value]
    args += _force_args(options.get("force") or False)
    return args + [flag for name, flag in _SWITCHES.items() if options.get(name)]


def _force_args(force: bool | Sequence[str]) -> list[str]:
    if isinstance(force, bool):
        return ["--force"] if force else []
    names = [force] if isinstance(force, str) else force
    return [f"--force-step={name}" for name in names]


def _parameters_line(program: Program) -> str:
    """Parameters precede the pipeline on stdin. Other users could read them on a command line."""
    return dump_json(dict(program.parameters)) + "\n"


def _with_imports(document: Mapping[str, Any]) -> str:
    is_script = bool(locations.main_script())
    if is_script:
        imports.warn_about_edits()
    return _serialize(document) + imports.comment(includes_tools=not is_script)


def _serialize(document: Mapping[str, Any]) -> str:
    """The pipeline as JSON that is also valid YAML."""
    # One entry per line lets the compiler map an error back to its step.
    return dump_json(document, indent=0)
