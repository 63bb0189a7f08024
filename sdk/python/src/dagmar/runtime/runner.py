"""Runs a step: imports the user's function, binds its arguments, calls it, records its results."""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Callable
from types import ModuleType, TracebackType
from typing import Any

from dagmar.authoring import locations
from dagmar.errors import StepError as StepError
from dagmar.runtime import (
    attempt,
    calls,
    cancellation,
    command_line,
    data,
    metrics,
    outputs,
    parameters,
    process_title,
    relaunch,
    results,
    stacks,
    tracing,
)
from dagmar.runtime.libraries import PACKAGE_DIR
from dagmar.runtime.parameters import ENVIRONMENT, INPUTS
from dagmar.runtime.startup import _dagmar_pinned

_LIBRARY_DIR = os.path.dirname(PACKAGE_DIR)
_SEARCH_PATH_VARIABLE = locations.SEARCH_PATH_VARIABLE.encode()
#: Why this process is a new interpreter instead of a fork, or a fork that lacks some packages.
COLD_START = b"DAGMAR_COLD_START"

#: The files that call user code. Tracebacks start below their last frame.
_CALLERS = (
    __file__,
    calls.__file__,
    cancellation.__file__,
    command_line.__file__,
    os.path.join(PACKAGE_DIR, "runtime", "yields.py"),
)

#: The stack of user modules that are being imported.
IMPORTING: list[str] = []

#: The functions that an inline run has provided, by their targets.
_PROVIDED: dict[str, Any] = {}

#: Called once the project is on the search path, before any of its code runs.
on_project_entered: Callable[[], None] | None = None

#: The value of `COLD_START`, until the first step of this process has recorded it.
_cold_start_reason: bytes | None = None


class StopImport(BaseException):
    """Ends the import of a module at the point where it would run its pipeline.

    The step needs the definitions above that point, and must not start another run.
    """


def main() -> None:
    """Runs the step that the command line describes.

        main.py function TARGET ALIASES VALUES...
        main.py reducer TARGET ALIASES VALUES...
        main.py notebook PATH ALIASES OUTPUT_PATH OUTPUT_TAG VALUES...

    `ALIASES` is the comma-separated `import_as`. `attempt.begin` reads `VALUES`.
    """
    mode, target, aliases, *arguments = sys.argv[1:]
    if mode == "function":
        parameters.set_variable(relaunch.CALL, relaunch.describe(target, aliases, arguments))
    set_up_process(aliases)
    run_step(mode, target, arguments)
    relaunch.wait_for_others()


def set_up_process(aliases: str) -> None:
    global _cold_start_reason
    sys.argv = [relaunch.PROGRAM]
    if COLD_START in ENVIRONMENT:
        _cold_start_reason = ENVIRONMENT[COLD_START]
        parameters.unset_variable(COLD_START)
    stacks.install()
    _use_environment()
    tracing.set_up_process()
    enter_project()
    if on_project_entered:
        on_project_entered()
    _dagmar_pinned.install()
    if python_path := _dagmar_pinned.python_path_for_children():
        parameters.set_variable(b"PYTHONPATH", os.fsencode(python_path))
    if aliases:
        from dagmar.compat.aliases import install_aliases

        install_aliases(aliases.split(","))
    if b"MLFLOW_DAGMAR_RUN" in ENVIRONMENT:
        from dagmar.runtime import tracking

        tracking.set_up_process()
    if b"DAGMAR_GPU_MEMORY_FRACTION" in ENVIRONMENT or b"DAGMAR_GPUS_HIDDEN" in ENVIRONMENT:
        from dagmar.runtime.gpus.hooks import _dagmar_gpus

        _dagmar_gpus.install()
    if ENVIRONMENT.get(b"MLFLOW_DAGMAR_AUTOLOG") == b"mlflow":
        import mlflow

        mlflow.autolog(log_models=False)


def run_step(
    mode: str, target: str, arguments: list[str], load: Callable[[], None] | None = None
) -> None:
    """Runs a step, and raises `SystemExit` if it fails. `load` imports its function first."""
    process_title.set_to_step()
    try:
        try:
            record_cold_start()
            cancellation.call(run_mode, mode, target, arguments, load)
        finally:
            # This must also run after `sys.exit(0)`. The worker ignores outputs of failed steps.
            record_variables()
    except (SystemExit, KeyboardInterrupt):
        raise
    except BaseException as error:
        print_failure(error)
        sys.exit(1)


def record_cold_start() -> None:
    """Records why this process repeats imports, for `dagmar why`."""
    global _cold_start_reason
    if _cold_start_reason:
        reason = _cold_start_reason.decode(errors="replace")
        _cold_start_reason = None
        outputs.append([outputs.record("cold", "start", reason)])


def record_variables() -> None:
    """Records the metrics and parameters that a step has set as environment variables."""
    metrics.flush()
    if texts := parameters.set_in_environment():
        outputs.append([outputs.record("variable", *item) for item in texts.items()])


def print_failure(error: BaseException) -> None:
    if isinstance(error, (StepError, data.FetchError)):
        sys.stdout.flush()
        print(f"dagmar: {error}", file=sys.stderr)
        return

    from dagmar.runtime import advice, exceptions

    exceptions.report(error)
    sys.stdout.flush()
    # The default hook prints the exception's own traceback, not its third argument.
    error.__traceback__ = _user_frames(error.__traceback__)
    print_error = sys.excepthook
    has_other_sources = "dagmar.runtime.by_value" in sys.modules or _dagmar_pinned.has_used_copy
    if print_error is sys.__excepthook__ and has_other_sources:
        # The default hook takes lines from files, which have neither cells nor edited modules.
        from traceback import print_exception as print_error
    print_error(type(error), error, error.__traceback__)
    if help_text := advice.for_failure(error):
        print(f"help: {help_text}", file=sys.stderr)
    print(exceptions.summary(error), end="", file=sys.stderr, flush=True)


def run_mode(
    mode: str, target: str, arguments: list[str], load: Callable[[], None] | None = None
) -> None:
    """Runs one attempt. `load` imports the function of the step before it is called."""
    # A notebook has two arguments of its own.
    start = 2 if mode == "notebook" else 0
    returns = attempt.begin(arguments[start:], function=mode != "notebook")
    try:
        if load and mode == "function":
            load()
        outputs.append(_MODES[mode](target, returns, *arguments[:start]))
    finally:
        attempt.end()


def _run_function(target: str, returns: results.Returns) -> list[str]:
    return calls.run(resolve(target), target, returns)


def _run_reducer(target: str, returns: results.Returns) -> list[str]:
    function, takes_list = _resolve_reducer(target)
    records: list[str] = []
    for name, _ in returns:
        # After the first call, the step can no longer go to another worker.
        values = data.load(name, is_argument=not records) if INPUTS.has(name) else []
        result = None
        if values:
            result = function(values) if takes_list else function(*values)
        records.append(results.record(name, results.reducer_kind(name, result), result, target))
    return records


def _run_notebook(path: str, returns: results.Returns, output_path: str, tag: str) -> list[str]:
    from dagmar.runtime import notebook

    variables, printed = notebook.execute(path, output_path, tag)
    records = results.as_parameters(printed, path)
    for name, kind in returns:
        if name not in variables:
            raise StepError(f"`returns` declares `{name}`, but no cell of `{path}` sets it")
        records.append(results.record(name, kind, variables[name], path))
    return records


_MODES: dict[str, Callable[..., list[str]]] = {
    "function": _run_function,
    "reducer": _run_reducer,
    "notebook": _run_notebook,
}


def run_inline(function: Any, mode: str, target: str, arguments: list[str]) -> BaseException | None:
    """Runs a step in the program that started its run, and returns what the step has raised.

    `function` is what `target` stands for there, or None if it is to be imported.
    """
    _PROVIDED[target] = function
    # The step that started this run may be inline, too.
    outer = attempt.save()
    try:
        run_mode(mode, target, arguments)
    except BaseException as error:
        return error.with_traceback(_user_frames(error.__traceback__))
    finally:
        _PROVIDED.pop(target, None)
        attempt.restore(outer)
    return None


def _use_environment() -> None:
    """Completes what the worker cannot do from outside of the interpreter."""
    if project := ENVIRONMENT.get(b"DAGMAR_EDITABLE_ROOT"):
        link_project(os.fsdecode(project))
    if file := ENVIRONMENT.get(b"DAGMAR_ENVIRONMENT_REPORT"):
        from dagmar.runtime import environment

        environment.report(os.fsdecode(file))


def link_project(project: str) -> None:
    """Points the editable packages of a managed environment to the project, which a fork lacks."""
    if link := sys.modules.get("_dagmar_project"):
        link.activate(project)


def enter_project() -> None:
    """Puts the working directory first on the search path, as `python file.py` would."""
    # Python has already made these paths absolute.
    paths = [path for path in sys.path if path not in ("", _LIBRARY_DIR)]
    if value := ENVIRONMENT.get(_SEARCH_PATH_VARIABLE):
        extra = [path and os.path.abspath(path) for path in os.fsdecode(value).split(os.pathsep)]
        gap = [*extra, ""].index("")
        paths = [*extra[:gap], *paths, *filter(None, extra[gap:])]
    # The SDK comes last, so that it never shadows a user's module.
    sys.path[:] = [os.getcwd(), *paths, _LIBRARY_DIR]
    # A shell would do the same for its commands.
    if ENVIRONMENT.get(b"PWD") != os.getcwdb():
        parameters.set_variable(b"PWD", os.getcwdb())


def _user_frames(trace: TracebackType | None) -> TracebackType | None:
    """Strips the frames of the SDK and the import system from both ends of a traceback."""
    frames: list[tuple[TracebackType, str]] = []
    while trace is not None:
        file = trace.tb_frame.f_code.co_filename
        frames = [] if file in _CALLERS else [*frames, (trace, file)]
        trace = trace.tb_next
    while frames and frames[0][1].startswith((importlib.__file__, "<frozen importlib")):
        frames.pop(0)
    while frames and frames[-1][1].startswith((PACKAGE_DIR + os.sep, "<frozen importlib")):
        frames.pop()
    if not frames:
        # A syntax error in the user's module has no frame there; its message has the location.
        return None
    frames[-1][0].tb_next = None
    return frames[0][0]


# Finding the function


def resolve(target: str) -> Any:
    """The function that `module.function`, `module:Class.method` or `lambda x: ...` denotes."""
    if (provided := _PROVIDED.get(target)) is not None:
        return provided
    if _is_lambda(target):
        return eval(target, {})
    module, colon, path = target.partition(":")
    if not colon:
        module, _, path = target.rpartition(".")
    if not module or not path:
        raise StepError(f"`{target}` is not a function path; use `module.function`")
    names = path.split(".")
    while True:
        try:
            found = import_user_module(module)
            break
        except ModuleNotFoundError as error:
            # The missing module may be one that the target imports; that deserves a traceback.
            if error.name is None or not (module + ".").startswith(error.name + "."):
                raise
            parent, dot, last = module.rpartition(".")
            if colon or not dot or error.name != module:
                raise _module_not_found(error.name, target) from None
            # Try `module.Class.method`.
            module, names = parent, [last, *names]
    for name in names:
        if not hasattr(found, name):
            raise _attribute_not_found(found, name, target)
        found = getattr(found, name)
    function = locations.unwrap_task(found)
    if not callable(function):
        raise StepError(f"`{target}` is not a function; its type is {type(function).__name__}")
    return function


def import_user_module(name: str) -> ModuleType:
    """Imports a module, up to the point where it runs a pipeline.

    Raises `StepError` if it parses the command line, except in a step of Magnus or runnable.
    """
    IMPORTING.append(name)
    try:
        if attempt.is_function and attempt.conversion == attempt.ALL:
            return importlib.import_module(name)
        return command_line.import_without_arguments(importlib.import_module, name)
    except StopImport as stop:
        return sys.modules.setdefault(name, stop.args[0])
    finally:
        IMPORTING.pop()


def _is_lambda(text: str) -> bool:
    return text.startswith("lambda") and not (text[6:7].isalnum() or text[6:7] == "_")


def _module_not_found(name: str, target: str) -> StepError:
    directory = os.getcwd()
    if os.path.exists(os.path.join(directory, *name.split("."))):
        advice = "if you mean the directory, name a module inside it"
    else:
        advice = "module paths are relative to the directory of `dagmar run`, or to `working_dir`"
    return StepError(
        f"cannot find the module `{name}` of `{target}` in {directory} or in the packages of"
        f" {sys.executable}; {advice}"
    )


def _attribute_not_found(owner: object, name: str, target: str) -> StepError:
    import difflib

    location = getattr(owner, "__file__", None) or getattr(owner, "__name__", owner)
    matches = difflib.get_close_matches(name, dir(owner), 1)
    suggestion = f"; did you mean `{matches[0]}`?" if matches else ""
    return StepError(f"cannot run `{target}`: `{name}` not found in {location}{suggestion}")


def _resolve_reducer(target: str) -> tuple[Any, bool]:
    """The reducer, and whether it takes the values as one list instead of separate arguments."""
    import builtins
    import inspect

    if hasattr(builtins, target):
        return getattr(builtins, target), True
    function = resolve(target)
    if not _is_lambda(target) and _is_stdlib(function):
        return function, True
    try:
        declared = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return function, True
    # `lambda values: ...` can only mean the list, because the number of items varies.
    kinds = [parameter.kind for parameter in declared]
    return function, kinds == [inspect.Parameter.POSITIONAL_OR_KEYWORD]


def _is_stdlib(function: object) -> bool:
    import sysconfig

    module = sys.modules.get(getattr(function, "__module__", None) or "")
    file = getattr(module, "__file__", None)
    if file is None:
        return True
    is_inside = os.path.abspath(file).startswith(sysconfig.get_path("stdlib") + os.sep)
    return is_inside and "site-packages" not in file
