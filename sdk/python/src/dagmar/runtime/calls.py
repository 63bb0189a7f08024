"""Calls the function of a step with the parameters that have the names of its arguments.

The `with` of a task in a `@pipeline` also has names that start with `_`:

- `_args`: the positional arguments, if they cannot all be passed by name.
- `_keywords`: the order of the names in `**kwargs`, unless they are sorted.
- `_results`: which of the others come from the same result (see `data.RESULTS`).
- `_init_NAME`: the argument `NAME` of a class task's constructor.
- `_function`: the function or class itself, if it cannot be imported.
- Any other: a value that an expression in another argument refers to.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable
from functools import cache
from types import AsyncGeneratorType, FunctionType, GeneratorType, MethodType
from typing import TYPE_CHECKING, Any

from dagmar.errors import StepError
from dagmar.runtime import attempt, cancellation, coercion, data, event_loop, outputs, results
from dagmar.runtime.global_values import STEP_RECORD
from dagmar.runtime.parameters import INPUTS
from dagmar.runtime.values import EXPRESSION_KEY

if TYPE_CHECKING:
    from dagmar.runtime.yields import Collector

POSITIONAL = "_args"
KEYWORD_ORDER = "_keywords"
CONSTRUCTOR_PREFIX = "_init_"
FUNCTION = "_function"
#: In a notebook step: the variable for each output that has another name.
OUTPUT_VARIABLES = "_outputs"

#: Result types that are known not to be awaitable.
_PLAIN_TYPES = (type(None), bool, int, float, str, list, dict, tuple)
#: The code flag of a function with `**kwargs`.
_CO_VARKEYWORDS = 0x08
_NO_DEFAULT = object()

#: The instances and by-value functions of this process, by what they were made from.
_LOADED: dict[tuple[type | None, str], Any] = {}

#: The name of an argument, whether it is positional-only, and its default.
_Argument = tuple[str, bool, Any]


def run(function: Any, target: str, returns: results.Returns) -> list[str]:
    """Calls a function, or an instance of a class. Returns the records of its outputs."""
    function, target = _load_with_name(function, target)
    args, kwargs = _bind(function, target)
    pid = os.getpid()
    try:
        value = function(*args, **kwargs)
        if isinstance(value, GeneratorType):
            with _collector(function, target, returns) as collector:
                return collector.collect(value)
        if isinstance(value, AsyncGeneratorType):
            with _collector(function, target, returns) as collector:
                return list(event_loop.run(_cancellable(collector.collect_async(value))))
        if _is_awaitable(value):
            value = event_loop.run(_cancellable(value))
    except FileNotFoundError as error:
        _explain_missing_file(error, [*args, *kwargs.values()])
        raise
    except SystemExit as exit_:
        if not _is_return(exit_, pid):
            raise
        value = None
    finally:
        STEP_RECORD.end()
    return results.of_function(function, value, returns, target)


async def run_async(function: Any, target: str, returns: results.Returns) -> list[str]:
    """Like `run`, on an event loop that other steps are using too."""
    import asyncio

    function, target = _load_with_name(function, target)
    if INPUTS.may_refer_to_data():
        # A download must not hold up the other steps.
        args, kwargs = await asyncio.to_thread(_bind, function, target)
    else:
        args, kwargs = _bind(function, target)

    pid = os.getpid()
    try:
        value = function(*args, **kwargs)
        if isinstance(value, AsyncGeneratorType):
            from dagmar.runtime.yields import collector_for

            return await collector_for(function, target, returns).collect_async(value)
        if not _is_awaitable(value):
            raise StepError(not_asynchronous(target))
        value = await value
    except FileNotFoundError as error:
        _explain_missing_file(error, [*args, *kwargs.values()])
        raise
    except SystemExit as exit_:
        if not _is_return(exit_, pid):
            raise
        value = None
    finally:
        STEP_RECORD.end()
    return results.of_function(function, value, returns, target)


def _is_return(exit_: SystemExit, pid: int) -> bool:
    """Whether `sys.exit` ends a task like `return`. Without a result, a map would lack the item."""
    return exit_.code in (None, 0) and attempt.conversion != attempt.ALL and os.getpid() == pid


def not_asynchronous(name: str) -> str:
    return (
        f"`concurrency` needs an async function, but `{name}` is not one; define it with"
        " `async def`, and run blocking code with `await asyncio.to_thread(...)`"
    )


def _load_with_name(command: Any, target: str) -> tuple[Any, str]:
    """What a step calls, and its name for messages."""
    function = load(command)
    if command is by_value:
        target = getattr(function, "__qualname__", type(function).__name__)
    return function, target


def load(command: Any) -> Any:
    """What a step with this command calls: a function, or the method of an instance."""
    if command is by_value:
        command = _once(None, [FUNCTION], by_value)
    STEP_RECORD.begin(command)
    is_class_task = isinstance(command, type) and _has_call_method(command)
    return construct(command).__call__ if is_class_task else command


def construct(cls: type) -> Any:
    """The instance of a class task. A process constructs it once for the same arguments."""

    def create() -> Any:
        args, kwargs = _bind(cls, cls.__qualname__, CONSTRUCTOR_PREFIX)
        if is_asynchronous(cls.__call__):
            event_loop.activate()
        return cls(*args, **kwargs)

    declared, _, has_kwargs = _class_signature(cls)
    names = [_constructor_parameter(cls, name, default) for name, _, default in declared]
    if attempt.conversion == attempt.NONE:
        names += [name for name in INPUTS.all() if name.startswith(CONSTRUCTOR_PREFIX)]
    elif has_kwargs:
        names += data.names()
    return _once(cls, [name for name in names if INPUTS.has(name)], create)


def unload() -> None:
    """Drops all instances, so that their finalizers run while the interpreter is intact."""
    _LOADED.clear()
    _class_signature.cache_clear()


def _once(cls: type | None, names: list[str], create: Callable[[], Any]) -> Any:
    key = cls, _describe(names)
    if key not in _LOADED:
        _LOADED[key] = create()
    return _LOADED[key]


def _describe(names: list[str]) -> str:
    """The stored values of parameters, and of those that their expressions may refer to."""
    found: dict[str, str] = {}
    pending = list(names)
    while pending:
        if (name := pending.pop()) not in found:
            text = found[name] = repr(INPUTS.get(name))
            if EXPRESSION_KEY in text:
                pending += [other for other in INPUTS.all() if repr(other) in text]
    return repr(found)


def by_value() -> Any:
    """The command of a step that has `_function`. The step calls what this returns."""
    return data.load(FUNCTION, is_argument=True)


def evaluate(value: Any) -> Any:
    """The command of a step that computes an expression for the engine, such as a map's items."""
    return value


def is_asynchronous(function: Any) -> bool:
    import inspect

    function = inspect.unwrap(function, stop=inspect.iscoroutinefunction)
    return inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)


def _has_call_method(cls: type) -> bool:
    return any("__call__" in vars(base) for base in cls.__mro__)


# Binding the arguments


def _bind(function: Any, target: str, prefix: str = "") -> tuple[list[Any], dict[str, Any]]:
    """The positional and keyword arguments for a function. `prefix` is that of a constructor."""
    is_exact = attempt.conversion == attempt.NONE
    declared, positions, has_kwargs = _signature(function, is_exact)
    hints = {} if is_exact else coercion.argument_hints(function)
    loader = data.Loader(is_argument=True, prefix=prefix)
    args: list[Any] = []
    if is_exact and INPUTS.has(prefix + POSITIONAL):
        args = loader.load(prefix + POSITIONAL)
    namespace: Any = getattr(sys.modules.get("argparse"), "Namespace", _NO_DEFAULT)
    kwargs: dict[str, Any] = {}
    remainder = kwargs if has_kwargs else None
    available, missing = [], []
    for name, is_positional, default in declared[min(len(args), positions) :]:
        hint = hints.get(name, Any)
        parameter = _constructor_parameter(function, name, default) if prefix else name
        if hint is namespace:
            kwargs[name] = namespace()
            remainder = vars(kwargs[name])
        elif INPUTS.has(parameter):
            is_null = default is None and INPUTS.get(parameter) is None
            available.append((name, parameter, Any if is_null else hint, is_positional))
        # A decorator such as `hydra.main` may supply the argument. If not, the call names it.
        elif default is _NO_DEFAULT and (is_positional or not hasattr(function, "__wrapped__")):
            missing.append(name)
    if missing:
        raise _missing_parameters(missing, target)

    for name, parameter, hint, is_positional in available:
        value = _converted(loader.load(parameter), parameter, hint, target)
        if is_positional:
            args.append(value)
        else:
            kwargs[name] = value
    if remainder is not None:
        bound, start = {name for name, _, _ in declared}, prefix if is_exact else ""
        for parameter in data.names():
            name = parameter.removeprefix(start)
            is_internal = is_exact and (name.startswith("_") or not parameter.startswith(start))
            if name not in bound and not is_internal:
                remainder[name] = loader.load(parameter)
        if is_exact and INPUTS.has(prefix + KEYWORD_ORDER):
            for name in loader.load(prefix + KEYWORD_ORDER):
                remainder[name] = remainder.pop(name)
    return args, kwargs


def _constructor_parameter(cls: Any, name: str, default: object) -> str:
    """The parameter for an argument of a constructor. In a pipeline file, it has the same name."""
    if attempt.conversion != attempt.NONE:
        return name
    prefixed = CONSTRUCTOR_PREFIX + name
    if INPUTS.has(prefixed):
        return prefixed
    declared, _, has_kwargs = _signature(cls.__call__, True)
    is_for_call = has_kwargs or any(name == other for other, _, _ in declared)
    return prefixed if is_for_call and default is not _NO_DEFAULT else name


@cache
def _class_signature(cls: type) -> tuple[list[_Argument], int, bool]:
    return _signature(cls, False)


def _signature(function: Any, assumes_kwargs: bool) -> tuple[list[_Argument], int, bool]:
    """A function's named arguments, how many can be positional, and whether it has `**kwargs`."""
    plain, skipped = (function.__func__, 1) if type(function) is MethodType else (function, 0)
    is_plain = type(plain) is FunctionType and not hasattr(plain, "__wrapped__")
    if is_plain and not hasattr(plain, "__signature__") and plain.__code__.co_argcount >= skipped:
        # `inspect` gives the same result, but takes longer than a short call.
        code = plain.__code__
        names = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
        trailing = plain.__defaults__ or ()
        defaults = dict(zip(names[code.co_argcount - len(trailing) :], trailing))
        defaults.update(plain.__kwdefaults__ or {})
        declared = [
            (name, index < code.co_posonlyargcount, defaults.get(name, _NO_DEFAULT))
            for index, name in enumerate(names)
        ]
        has_kwargs = bool(code.co_flags & _CO_VARKEYWORDS)
        return declared[skipped:], code.co_argcount - skipped, has_kwargs

    try:
        signature = coercion.signature(function).parameters.values()
    except (TypeError, ValueError):
        # Functions written in C may have no signature.
        return [], 0, assumes_kwargs
    named = [p for p in signature if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)]
    declared = [
        (p.name, p.kind is p.POSITIONAL_ONLY, _NO_DEFAULT if p.default is p.empty else p.default)
        for p in named
    ]
    positions = sum(p.kind is not p.KEYWORD_ONLY for p in named)
    return declared, positions, any(p.kind is p.VAR_KEYWORD for p in signature)


def _converted(value: Any, name: str, hint: Any, target: str) -> Any:
    # Only text is converted. Anything else is passed as it was returned, whatever its annotation.
    if hint is Any or name in attempt.current().python_values or data.has_objects(name):
        return value
    if outputs.is_model(hint) and not isinstance(value, dict):
        # Magnus assigns a plain value to the model's field of the same name.
        value = {name: value}
    try:
        return coercion.coerce(value, hint, lambda: INPUTS.literal(name))
    except Exception as error:
        shown = json.dumps(INPUTS.get(name), ensure_ascii=False)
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


def _collector(function: Any, target: str, returns: results.Returns) -> Collector:
    from dagmar.runtime import yields

    if yields.encodes_each_item(returns) and attempt.added_work() in ("items", "files", "dirs"):
        from dagmar.runtime.streaming import ItemStream

        return ItemStream(function, target, returns)
    return yields.collector_for(function, target, returns)


def _is_awaitable(value: Any) -> bool:
    if type(value) in _PLAIN_TYPES:
        return False
    import inspect

    return inspect.isawaitable(value)


def _explain_missing_file(error: FileNotFoundError, arguments: list[Any]) -> None:
    from dagmar.runtime.staging import is_inside

    for path in (path for argument in arguments for path in results.plain_paths(argument)):
        is_cause = error.filename is None or is_inside(str(error.filename), path)
        if is_cause and not os.path.exists(path):
            sys.stdout.flush()
            print(
                f"dagmar: the step received only the path {path}, which does not exist here. To"
                " pass on the content, use `dg.File(path)` or `dg.Dir(path)` where it comes from",
                file=sys.stderr,
            )
            return


async def _cancellable(value: Any) -> Any:
    async def wait() -> Any:
        # A coroutine that is made from a generator has no `__await__`.
        return await value

    return await cancellation.cancellable(wait())
