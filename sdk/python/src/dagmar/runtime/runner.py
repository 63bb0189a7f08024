"""Runs a step: imports the user's function, binds its arguments, calls it, records its results."""

from __future__ import annotations

import importlib
import json
import os
import sys
from collections.abc import Callable
from types import FunctionType, ModuleType, TracebackType
from typing import Any

from dagmar.authoring import locations
from dagmar.runtime import (
    calls,
    coercion,
    data,
    metrics,
    outputs,
    parameters,
    preload,
    snapshot,
    tracing,
)
from dagmar.runtime.parameters import ENVIRONMENT, INPUTS
from dagmar.runtime.preload import PACKAGE_DIR
from dagmar.runtime.values import Encoder

_LIBRARY_DIR = os.path.dirname(PACKAGE_DIR)
_SEARCH_PATH_VARIABLE = locations.SEARCH_PATH_VARIABLE.encode()

#: The files that call user code. Tracebacks start below their last frame.
_CALLERS = (
    __file__,
    calls.__file__,
    os.path.join(PACKAGE_DIR, "runtime", "forkserver", "precompiled.py"),
)

_SCALAR_TYPES = (type(None), bool, int, float, str)

#: Result types that are known to be neither awaitables nor generators.
_PLAIN_TYPES = (*_SCALAR_TYPES, list, dict, tuple)

#: The code flag of a function with `**kwargs`.
_CO_VARKEYWORDS = 0x08

_NO_DEFAULT = object()

#: The stack of user modules that are being imported.
IMPORTING: list[str] = []

#: Imports the module of a step. The fork server replaces it with a faster equivalent.
import_module: Callable[[str], ModuleType] = importlib.import_module

#: The functions that an inline run has provided, by their targets.
_PROVIDED: dict[str, Any] = {}

#: Whether user code may have run.
has_started = False


class StopImport(BaseException):
    """Ends the import of a module at the point where it would run its pipeline.

    The step needs the definitions above that point, and must not start another run.
    """


class StepError(Exception):
    """Fails the step with a one-line message instead of a traceback."""


def main() -> None:
    """Runs the step that the command line describes.

        main.py function TARGET ALIASES [NAME=KIND ...]
        main.py reducer TARGET ALIASES [NAME=KIND ...]
        main.py notebook PATH ALIASES OUTPUT_PATH OUTPUT_TAG [NAME=KIND ...]

    `ALIASES` is the comma-separated `import_as`. Each `NAME=KIND` declares a return value.
    """
    mode, target, aliases, *arguments = sys.argv[1:]
    set_up_process(target, aliases)
    run_step(mode, target, arguments)


def set_up_process(target: str, aliases: str) -> None:
    global has_started
    sys.argv = [target]
    _use_environment()
    snapshot.activate()
    if tracing.IS_TRACED:
        tracing.watch_items()
    _enter_project()
    if aliases:
        from dagmar.compat.aliases import install_aliases

        install_aliases(aliases.split(","))
    has_started = True
    if ENVIRONMENT.get(b"MLFLOW_DAGMAR_AUTOLOG") == b"mlflow":
        import mlflow

        mlflow.autolog(log_models=False)


def run_step(
    mode: str, target: str, arguments: list[str], load: Callable[[Any], None] | None = None
) -> None:
    """Runs a step, and raises `SystemExit` if it fails. `load` gets its function first."""
    if preload_file := ENVIRONMENT.pop(b"DAGMAR_AHEAD", None):
        os.unsetenv(b"DAGMAR_AHEAD")
    try:
        try:
            if load:
                load(_resolve(target))
            _MODES[mode](target, arguments)
        finally:
            if preload_file and not os.access(preload_file, os.F_OK):
                preload.write(os.fsdecode(preload_file))
            # This must also run after `sys.exit(0)`. The worker ignores outputs of failed steps.
            metrics.flush()
            if texts := parameters.set_in_environment():
                outputs.append([outputs.record("variable", *item) for item in texts.items()])
    except (StepError, data.FetchError) as error:
        sys.stdout.flush()
        print(f"dagmar: {error}", file=sys.stderr)
        sys.exit(1)
    except (SystemExit, KeyboardInterrupt):
        raise
    except BaseException as error:
        sys.stdout.flush()
        # The default hook prints the exception's own traceback, not its third argument.
        error.__traceback__ = _user_frames(error.__traceback__)
        print_error = sys.excepthook
        if print_error is sys.__excepthook__ and snapshot.has_changed_sources():
            # The default hook takes the source lines from the files.
            from traceback import print_exception as print_error
        print_error(type(error), error, error.__traceback__)
        sys.exit(1)


def _run_function(target: str, arguments: list[str]) -> None:
    function = _resolve(target)
    value = _call(function, *_bind(function, target))
    outputs.append(_result_records(value, _parse_returns(arguments), target))


def _run_call(target: str, arguments: list[str]) -> None:
    function, returns = _resolve(target), _parse_returns(arguments)
    function = calls.construct(function) if isinstance(function, type) else function
    value = _call(function, *calls.arguments())
    results = [value] if len(returns) == 1 else list(value) if returns else []
    if len(results) != len(returns):
        raise StepError(f"`{target}` returned {len(results)} values instead of {len(returns)}")
    encoder, records = Encoder(data.private_directory("objects")), []
    for (name, kind), result in zip(returns, results):
        try:
            encoded = (encoder.encode_items if kind == "list" else encoder.encode)(result, name)
        except ValueError as error:
            raise StepError(f"`{target}` returned a value that cannot be stored: {error}") from None
        records.append(outputs.record("return", name, encoded))
    outputs.append(records)


def _run_reducer(target: str, arguments: list[str]) -> None:
    function, takes_list = _resolve_reducer(target)
    results: list[tuple[str, str, Any]] = []
    for name, _ in _parse_returns(arguments):
        # After the first call, the step can no longer go to another worker.
        values = data.load(name, is_argument=not results) if INPUTS.has(name) else []
        result = None
        if values:
            result = function(values) if takes_list else function(*values)
        kinds, is_scalar = data.kinds_in(name), isinstance(result, _SCALAR_TYPES)
        results.append((name, "object" if "object" in kinds and not is_scalar else "json", result))
    for name, kind, result in results:
        outputs.append([_record("return", name, _store(name, kind, result, target), target)])


def _run_notebook(path: str, arguments: list[str]) -> None:
    from dagmar.runtime import notebook

    output_path, output_tag, *declarations = arguments
    returns = _parse_returns(declarations)
    variables, printed = notebook.execute(path, output_path, output_tag)
    records = [_record("set", name, value, path) for name, value in printed.items()]
    for name, _ in returns:
        if name not in variables:
            raise StepError(f"`returns` declares `{name}`, but no cell of `{path}` sets it")
    values = tuple(variables[name] for name, _ in returns)
    outputs.append(records + (_result_records(values, returns, path) if returns else []))


_MODES = {
    "function": _run_function,
    "call": _run_call,
    "reducer": _run_reducer,
    "notebook": _run_notebook,
}


def run_inline(function: Any, mode: str, target: str, arguments: list[str]) -> BaseException | None:
    """Runs a step in the program that started its run, and returns what the step has raised.

    `function` is what `target` stands for there, or None if it is to be imported.
    """
    _PROVIDED[target] = function
    try:
        _MODES[mode](target, arguments)
    except BaseException as error:
        return error.with_traceback(_user_frames(error.__traceback__))
    finally:
        _PROVIDED.pop(target, None)
    return None


def _parse_returns(declarations: list[str]) -> list[tuple[str, str]]:
    return [declaration.rpartition("=")[::2] for declaration in declarations]


def _use_environment() -> None:
    """Completes what the worker cannot do from outside of the interpreter."""
    # A fork server starts without a project, so a managed environment could not link one yet.
    if (link := sys.modules.get("_dagmar_project")) and b"DAGMAR_EDITABLE_ROOT" in ENVIRONMENT:
        link.activate(os.fsdecode(ENVIRONMENT[b"DAGMAR_EDITABLE_ROOT"]))
    if file := ENVIRONMENT.get(b"DAGMAR_ENVIRONMENT_REPORT"):
        from dagmar.runtime import environment

        environment.report(os.fsdecode(file))


def _enter_project() -> None:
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


def _resolve(target: str) -> Any:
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
    """Imports a module, up to the point where it runs a pipeline."""
    IMPORTING.append(name)
    try:
        return import_module(name)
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
    function = _resolve(target)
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


# Binding its arguments


def _bind(function: Any, target: str) -> tuple[list[Any], dict[str, Any]]:
    """The positional and keyword arguments for a function, from the parameters of the same name."""
    declared, has_kwargs, hints = _signature(function)
    namespace: Any = getattr(sys.modules.get("argparse"), "Namespace", _NO_DEFAULT)
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    remainder = kwargs if has_kwargs else None
    available, missing = [], []
    for name, is_positional, default in declared:
        hint = hints.get(name, Any)
        if hint is namespace:
            kwargs[name] = namespace()
            remainder = vars(kwargs[name])
        elif INPUTS.has(name):
            is_null = default is None and INPUTS.get(name) is None
            available.append((name, Any if is_null else hint, is_positional))
        elif default is _NO_DEFAULT:
            missing.append(name)
    if missing:
        raise _missing_parameters(missing, target)
    for name, hint, is_positional in available:
        value = _argument(name, hint, target)
        if is_positional:
            args.append(value)
        else:
            kwargs[name] = value
    if remainder is not None:
        bound = {name for name, _, _ in declared}
        for name in data.names():
            if name not in bound:
                remainder[name] = data.load(name, is_argument=True)
    return args, kwargs


def _signature(function: Any) -> tuple[list[tuple[str, bool, Any]], bool, dict[str, Any]]:
    """A function's arguments, whether it has `**kwargs`, and its type hints.

    Each argument is its name, whether it is positional-only, and its default.
    """
    is_plain = type(function) is FunctionType and not hasattr(function, "__wrapped__")
    if is_plain and not hasattr(function, "__signature__"):
        # `inspect` gives the same result, but runs so much code that a fork copies 70 pages.
        code = function.__code__
        names = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
        trailing = function.__defaults__ or ()
        defaults = dict(zip(names[code.co_argcount - len(trailing) :], trailing))
        defaults.update(function.__kwdefaults__ or {})
        declared = [
            (name, index < code.co_posonlyargcount, defaults.get(name, _NO_DEFAULT))
            for index, name in enumerate(names)
        ]
        return declared, bool(code.co_flags & _CO_VARKEYWORDS), coercion.argument_hints(function)
    import inspect

    try:
        signature = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        # Functions written in C may have no signature.
        return [], False, {}
    named = [p for p in signature if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)]
    declared = [
        (p.name, p.kind is p.POSITIONAL_ONLY, _NO_DEFAULT if p.default is p.empty else p.default)
        for p in named
    ]
    has_kwargs = any(p.kind is p.VAR_KEYWORD for p in signature)
    hints = {p.name: p.annotation for p in named if p.annotation is not p.empty}
    return declared, has_kwargs, {**hints, **coercion.argument_hints(function)}


def _argument(name: str, hint: Any, target: str) -> Any:
    stored = INPUTS.get(name)
    value = data.load(name, is_argument=True)
    # An object is passed as its step returned it, whatever the annotation says.
    if hint is Any or (value is not stored and "object" in data.kinds_in(name)):
        return value
    if outputs.is_model(hint) and not isinstance(value, dict):
        # Magnus assigns a plain value to the model's field of the same name.
        value = {name: value}
    try:
        return coercion.coerce(value, hint, lambda: INPUTS.literal(name))
    except Exception as error:
        shown = json.dumps(stored, ensure_ascii=False)
        shown = shown if len(shown) <= 80 else shown[:79] + "…"
        reason = f"it {error}" if isinstance(error, coercion.CoercionError) else error
        raise StepError(
            f"`{target}` expects {coercion.type_name(hint)} for `{name}`, but the parameter is"
            f" {shown}: {reason}"
        ) from None


def _missing_parameters(names: list[str], target: str) -> StepError:
    available = ", ".join(sorted(INPUTS.names_for_error())[:20]) or "none"
    listed = " and ".join(f"`{name}`" for name in names)
    plural = "s" if len(names) > 1 else ""
    return StepError(
        f"`{target}` needs the parameter{plural} {listed}; available parameters: {available}."
        f" Declare it under `parameters`, pass it with `-p {names[0]}=…`, or list it under"
        " `returns` in an earlier step"
    )


# Calling it


def _call(function: Any, args: list[Any], kwargs: dict[str, Any]) -> Any:
    """Calls a function, and runs the coroutine or generator that it returns to completion."""
    value = function(*args, **kwargs)
    if type(value) in _PLAIN_TYPES:
        return value
    import inspect

    if inspect.isawaitable(value) or inspect.isasyncgen(value):
        import asyncio

        return asyncio.run(_await(value))
    return list(value) if inspect.isgenerator(value) else value


async def _await(value: Any) -> Any:
    if not hasattr(value, "__anext__"):
        return await value
    items = _Yielded()
    async for item in value:
        if _is_event(item):
            _emit(item)
        items.append(item)
    return items


class _Yielded(list[Any]):
    """The items that an asynchronous generator yielded."""

    def return_value(self, names: list[str]) -> Any:
        """The values of the last event that has all of `names`, or else the list of items.

        An event of the stream's end type takes precedence over later ones.
        """
        events = [item for item in self if _is_event(item) and all(name in item for name in names)]
        end_type = os.environ.get(locations.END_TYPE_VARIABLE)
        end_events = [event for event in events if event["type"] == (end_type or "done")]
        if end_type and not end_events:
            listed = ", ".join(names)
            raise StepError(f"no event of type `{end_type}` has the return values: {listed}")
        candidates = end_events or events
        return tuple(candidates[-1][name] for name in names) if candidates else list(self)


def _is_event(value: object) -> bool:
    return isinstance(value, dict) and "type" in value


def _emit(event: dict[str, Any]) -> None:
    """Writes an event to stdout, where `Pipeline.stream` picks it up."""
    fields = outputs.to_json("event", {name: _event_field(item) for name, item in event.items()})
    print(outputs.RECORD_SEPARATOR + json.dumps(fields), flush=True)


def _event_field(value: object) -> Any:
    try:
        return outputs.to_json("event", value)
    except ValueError:
        return f"object of type {type(value).__name__}"


# Recording its results


def _result_records(value: Any, returns: list[tuple[str, str]], target: str) -> list[str]:
    if not returns:
        return [] if value is None else _undeclared_records(value, target)
    if isinstance(value, _Yielded):
        value = value.return_value([name for name, _ in returns])
    values = value if isinstance(value, tuple) else (value,)
    if len(values) != len(returns):
        names = ", ".join(name for name, _ in returns)
        count = "one value" if len(values) == 1 else f"{len(values)} values"
        raise StepError(
            f"`{target}` returned {count}, but `returns` declares {len(returns)}: {names}. A tuple"
            " counts as several values; return a list to pass it as one"
        )
    return [
        _record("return", name, _store(name, kind, item, target), target)
        for (name, kind), item in zip(returns, values)
    ]


def _undeclared_records(value: Any, target: str) -> list[str]:
    """As in Magnus, the fields of a model or dictionary become parameters without a declaration."""
    if outputs.is_model(type(value)):
        fields = outputs.model_fields(value) or {}
        return [_record("set", name, item, target) for name, item in fields.items()]
    if not isinstance(value, dict) or not all(str(name).isidentifier() for name in value):
        return []
    try:
        fields = {name: outputs.to_json(name, item) for name, item in value.items()}
    except ValueError:
        # Magnus 0.4 passed dictionaries on, but runnable ignores them whatever they contain.
        return []
    return [outputs.record("set", name, item) for name, item in fields.items()]


def _store(name: str, kind: str, value: Any, target: str) -> Any:
    """Saves an object, resolves a path or converts a metric. Returns the parameter's value."""
    try:
        if kind == "object":
            value = data.save_object(name, value)
        elif kind == "path":
            value = _absolute_paths(name, value)
        elif kind == "metric":
            value = outputs.to_json(name, value, is_metric=True)
    except ValueError as error:
        raise StepError(f"`{target}` returned a value that cannot be stored: {error}") from None
    return value


def _absolute_paths(name: str, value: Any) -> Any:
    """The function may have changed the working directory."""
    if isinstance(value, (list, tuple)):
        return [_absolute_paths(name, item) for item in value]
    if isinstance(value, (str, os.PathLike)):
        return os.path.abspath(value) if value else value
    if value is None:
        return value
    raise ValueError(f"`{name}` must be a path, but its type is {type(value).__name__}")


def _record(kind: str, name: str, value: object, target: str) -> str:
    try:
        return outputs.record(kind, name, outputs.to_json(name, value))
    except ValueError as error:
        raise StepError(f"`{target}` returned an invalid parameter: {error}") from None
