"""Pickles functions and classes that a step cannot import, such as those of a notebook's cells.

cloudpickle does the work. This module adds what a pipeline needs: equal code gives equal bytes, a
class keeps its identity across processes, and tracebacks show the source.
"""

from __future__ import annotations

import functools
import linecache
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from types import CodeType, FunctionType, ModuleType
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, WeakValueDictionary

from dagmar.authoring import locations
from dagmar.errors import StepError
from dagmar.runtime import objects

INSTALL_ADVICE = (
    "define it at the top level of a module, or let it travel by value:"
    f" `{sys.executable} -m pip install 'cloudpickle>=3'`"
)

#: The only module of cloudpickle that its pickles refer to.
_MODULE = "cloudpickle.cloudpickle"
_CELL_PREFIX = "<cell "
_CACHED_FUNCTION = type(functools.lru_cache(print))

#: The classes that this process has sent or received by value, with their keys.
_CLASSES: WeakValueDictionary[str, type] = WeakValueDictionary()
_KEYS: WeakKeyDictionary[type, str] = WeakKeyDictionary()
#: Received classes that do not have their attributes yet.
_UNFILLED: WeakSet[type] = WeakSet()


def pickler() -> Any:
    """The class that pickles by value; None if no library for that is installed."""
    try:
        __import__(_MODULE)
        base = sys.modules[_MODULE].Pickler
    except (ImportError, AttributeError):
        try:
            # The library with which Magnus and runnable pickle objects.
            return __import__("dill").Pickler
        except ImportError:
            return None
    return type("Pickler", (_ByValue, base), {})


def is_available() -> bool:
    return issubclass(pickler() or object, _ByValue)


class _ByValue:
    """Extends the pickler of cloudpickle."""

    dispatch_table: Any

    def dump(self, value: object) -> None:
        from dagmar.files import File

        library = sys.modules[_MODULE].__file__ or ""
        source = File(library) if library.endswith(".py") and os.path.exists(library) else None
        preparation = objects.Call(_prepare, sys.version_info[:2], source)
        super().dump(objects.Call(_second, preparation, value))  # type: ignore[misc]

    def reducer_override(self, value: Any) -> Any:
        if type(value) is CodeType:
            code = _relocated(value)
            is_cell = code.co_filename.startswith(_CELL_PREFIX)
            source = "".join(linecache.getlines(code.co_filename)) if is_cell else ""
            return _code, (self.dispatch_table[CodeType](code)[1], code.co_filename, source)
        if (reduced := objects.reduce(value)) is not NotImplemented:
            return reduced
        if type(value) is _CACHED_FUNCTION and (
            value.__module__ == "__main__" or locations.find_by_name(value) is not value
        ):
            return _cached, (value.__wrapped__, value.cache_parameters())
        reduced = super().reducer_override(value)  # type: ignore[misc]
        has_state = isinstance(value, type) and reduced is not NotImplemented and len(reduced) > 2
        return _reduce_class(value, reduced) if has_state else reduced


def _prepare(version: tuple[int, int], source: os.PathLike[str] | None) -> None:
    """Runs before anything else in a pickle. `source` is the sender's cloudpickle."""
    if version != sys.version_info[:2]:
        sender, own = ("{}.{}".format(*it) for it in (version, sys.version_info))
        raise StepError(
            f"a function or class was sent by value from Python {sender}, and cannot be loaded by"
            f' Python {own} ({sys.executable}); set `python={{"version": "{sender}"}}` on the'
            " pipeline, or move the definition to a module"
        )
    if source is not None and not is_available():
        from importlib.machinery import SourceFileLoader

        package, module = ModuleType("cloudpickle"), ModuleType(_MODULE)
        sys.modules.update({package.__name__: package, _MODULE: module})
        module.__file__ = path = os.fspath(source)
        # An import would write bytecode next to the file, which is an input.
        exec(compile(SourceFileLoader(_MODULE, path).get_data(path), path, "exec"), vars(module))
        public = {name: item for name, item in vars(module).items() if not name.startswith("_")}
        vars(package).update(public, cloudpickle=module, __path__=[])


def _second(_: object, value: Any) -> Any:
    return value


def _cached(function: Callable[..., Any], parameters: dict[str, Any]) -> Any:
    return functools.lru_cache(**parameters)(function)


# Code


def _relocated(code: CodeType) -> CodeType:
    """Moves the code of a cell to a file of its own lines, which is the same in any kernel."""
    file, first = code.co_filename, code.co_firstlineno
    if file.startswith(_CELL_PREFIX) or os.path.isfile(file):
        return code
    source = "".join(linecache.getlines(file)[first - 1 : max(_line_numbers(code))])
    if not source:
        return code
    from hashlib import sha256

    digest = sha256(source.encode(errors="replace")).hexdigest()
    file = f"{_CELL_PREFIX}{code.co_name.strip('<>')} {digest[:8]}>"
    _register_source(file, source)

    def move(code: CodeType) -> CodeType:
        constants = tuple(move(it) if type(it) is CodeType else it for it in code.co_consts)
        line = max(code.co_firstlineno - first + 1, 1)
        return code.replace(co_filename=file, co_firstlineno=line, co_consts=constants)

    return move(code)


def _line_numbers(code: CodeType) -> Iterator[int]:
    import dis

    yield code.co_firstlineno
    yield from (line for _, line in dis.findlinestarts(code) if line)
    if sys.version_info >= (3, 11):
        yield from (end for _, end, _, _ in code.co_positions() if end)
    for constant in code.co_consts:
        if type(constant) is CodeType:
            yield from _line_numbers(constant)


def _code(arguments: tuple[Any, ...], file: str, source: str) -> CodeType:
    # Some versions of cloudpickle leave out the file.
    code = CodeType(*arguments).replace(co_filename=file)
    if source:
        _register_source(code.co_filename, source)
    return code


def _register_source(file: str, source: str) -> None:
    linecache.cache[file] = len(source), None, source.splitlines(keepends=True), file


# Classes


def _reduce_class(cls: type, reduced: tuple[Any, ...]) -> tuple[Any, ...]:
    """Replaces the tracking of cloudpickle, which overwrites the methods of a class that returns.

    A class of a cell is identified by its name, like one of a module. Any other has a random key.
    """
    create, (*arguments, random_key, extra), state, _, _, fill = reduced
    # `copyreg` caches this on a class when the first instance is pickled or copied.
    state[0].pop("__slotnames__", None)
    if cls.__module__ == "__main__" and locations.find_by_name(cls) is cls:
        key = cls.__qualname__
    else:
        key = _KEYS.setdefault(cls, random_key)
        _CLASSES[key] = cls
    return _class, (key, create, (*arguments, None, extra)), (fill, state), None, None, _fill


def _class(key: str, create: Callable[..., type], arguments: tuple[Any, ...]) -> type:
    own = functools.reduce(
        lambda owner, name: getattr(owner, name, None), key.split("."), _main_module()
    )
    if isinstance(own, type) and own.__module__ == "__main__":
        return own
    cls = _CLASSES.get(key)
    if cls is None:
        cls = _CLASSES[key] = create(*arguments)
        _KEYS[cls] = key
        _UNFILLED.add(cls)
    return cls


def _main_module() -> Any:
    return sys.modules.get("__main__")


def _fill(cls: type, content: tuple[Callable[[type, Any], object], Any]) -> None:
    if cls in _UNFILLED:
        _UNFILLED.remove(cls)
        fill, state = content
        fill(cls, state)


# Errors


def blame(value: object, can_pickle: Callable[[object], bool]) -> str:
    """Names the variable that keeps a function in `value` from being pickled; "" if none does."""
    seen = {id(value): value}

    def search(owner: object) -> str:
        for use, part in _parts(owner):
            if id(part) in seen:
                continue
            seen[id(part)] = part
            if can_pickle(part):
                continue
            if deeper := search(part):
                return deeper
            # A definition can fail only because it refers back to its user.
            if use and not objects.is_definition(part):
                return f"{use} of type {type(part).__name__}"
        return ""

    return search(value)


def _parts(value: Any) -> Iterator[tuple[str, object]]:
    """What travels with a value. The variables of a function come with a description."""
    if not isinstance(value, FunctionType):
        if callable(value):
            wrapped = [getattr(value, name, None) for name in ("func", "__func__")]
            yield from (("", it) for it in [*wrapped, *getattr(value, "__dict__", {}).values()])
        return
    uses = f"`{value.__qualname__.rpartition('<locals>.')[2]}` uses the"
    for name in _global_names(value.__code__):
        if name in value.__globals__:
            yield f"{uses} global variable `{name}`", value.__globals__[name]
    for name, cell in zip(value.__code__.co_freevars, value.__closure__ or ()):
        with suppress(ValueError):
            yield f"{uses} outer variable `{name}`", cell.cell_contents


def _global_names(code: CodeType) -> Iterator[str]:
    import dis

    yield from (it.argval for it in dis.get_instructions(code) if it.opname == "LOAD_GLOBAL")
    for constant in code.co_consts:
        if type(constant) is CodeType:
            yield from _global_names(constant)
