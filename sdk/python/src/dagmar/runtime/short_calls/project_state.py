"""Tells whether anything that is reachable from the project's modules has changed.

Containers, and the project's functions, classes and instances, are compared by the identity of
their parts. Any other object is compared by its pickle, which has its native state, such as the
contents of an array, and leaves out its caches. Of a library's module, only the bindings count.
"""

from __future__ import annotations

import gc
import os
import sys
from _pickle import Pickler
from _thread import LockType, RLock
from contextvars import ContextVar
from functools import _lru_cache_wrapper, partial
from io import BytesIO
from operator import is_
from types import (
    BuiltinFunctionType,
    CellType,
    CodeType,
    FunctionType,
    GetSetDescriptorType,
    MappingProxyType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
)
from typing import Any

from dagmar.authoring import locations
from dagmar.runtime import libraries

#: With these limits, a comparison takes a few milliseconds at most.
_PARTS_MAX = 50_000
_PICKLE_BYTES_MAX = 256 << 10
#: How often pickled objects may in turn contain objects with parts.
_NESTING_MAX = 8

_SCALARS = {type(None), bool, int, float, complex, str, bytes}
_COLLECTIONS = {dict, list, tuple, set, frozenset}
#: These have no state. That of a context variable is a part of `library_state`.
_STATELESS = {CodeType, ContextVar, GetSetDescriptorType, MemberDescriptorType, *_SCALARS}
#: All state of these is in the objects that they refer to.
_WRAPPERS = {MethodType, _lru_cache_wrapper, classmethod, partial, property, staticmethod}
_CONTAINERS = {BuiltinFunctionType, CellType, MappingProxyType, *_COLLECTIONS, *_WRAPPERS}
#: Entries of modules and classes that belong to Python, which fills some of them on first use.
_OF_PYTHON = {
    "__annotations__",
    "__annotations_cache__",
    "__builtins__",
    "__loader__",
    "__slotnames__",
    "__spec__",
    "__warningregistry__",
    "_abc_impl",
}
_HEAP_TYPE = 1 << 9


class ProjectModules:
    """The modules that are not installed, and the package of the function even if it is."""

    def __init__(self, target: str) -> None:
        self._own_package = target.partition(":")[0].partition(".")[0]
        self._library_prefixes = libraries.library_prefixes()
        self._is_own: dict[str, bool] = {}
        #: Those that the function's import has loaded, by name.
        self.modules: dict[str, object] = {}
        self._stamps: list[object] = []
        # Looking at the thousands of modules of a fork server would copy as many pages.
        self._known_names = set() if self._own_package in sys.modules else set(sys.modules)

    def contains(self, name: object) -> bool:
        """Whether the module of this name is one of them. It must be imported or importing."""
        if not isinstance(name, str):
            return False
        if name not in self._is_own:
            file = libraries.module_file(sys.modules.get(name))
            if not os.path.isabs(file) or locations.is_sdk_code(file):
                return False
            is_in_own_package = name.partition(".")[0] == self._own_package
            self._is_own[name] = is_in_own_package or not file.startswith(self._library_prefixes)
        return self._is_own[name]

    def end_import(self) -> None:
        self.modules = {name: sys.modules[name] for name in self.take_new_names()}
        self._stamps = self._read_stamps()

    def take_new_names(self) -> list[str]:
        """Those that were imported since the last call."""
        if len(sys.modules) == len(self._known_names):
            return []
        names = sys.modules.keys() - self._known_names
        self._known_names = set(sys.modules)
        return sorted(filter(self.contains, names))

    def is_edited(self) -> bool:
        """A step may have generated one of them again."""
        return self._read_stamps() != self._stamps

    def _read_stamps(self) -> list[object]:
        stamps: list[object] = []
        for module in self.modules.values():
            try:
                status = os.stat(libraries.module_file(module))
                stamps.append((status.st_ino, status.st_size, status.st_ctime_ns))
            except OSError:
                stamps.append(None)
        return stamps


class ProjectState:
    """The state of the project's modules at one moment."""

    @classmethod
    def capture(cls, project: ProjectModules) -> ProjectState | None:
        """None if the state is too large, or has an object that cannot be compared."""
        try:
            return cls(project)
        except Exception:
            return None

    def __init__(self, project: ProjectModules) -> None:
        self._project = project
        self._module_ids = set(map(id, project.modules.values()))
        #: Each object with its parts. This also keeps them alive, so that no ID is used again.
        self._parts: list[tuple[object, list[object]]] = []
        self._pickled: list[object] = []
        #: The globals of libraries, each with a copy. They gain names as submodules are imported.
        self._library_globals: list[tuple[dict[str, object], dict[str, object]]] = []
        self._seen: set[int] = set()

        found: list[object] = [*project.modules.values(), *_random_generators()]
        for _ in range(_NESTING_MAX):
            self._visit(found)
            self._pickle, contained = self._dump()
            found = [value for value in contained if id(value) not in self._seen]
            if not found:
                return
        raise OverflowError

    def is_unchanged(self) -> bool:
        # What a call has done to a module that it has imported itself is unknown.
        if self._project.take_new_names():
            return False
        for current_globals, original in self._library_globals:
            if not all(map(is_, map(current_globals.get, original), original.values())):
                return False
        try:
            for value, parts in self._parts:
                current = self._parts_of(value)
                if len(current) != len(parts) or not all(map(is_, current, parts)):
                    return False
            return self._dump()[0] == self._pickle
        except Exception:
            return False

    def _visit(self, pending: list[object]) -> None:
        room = _PARTS_MAX - sum(len(parts) for _, parts in self._parts)
        while pending:
            value = pending.pop()
            if type(value) in _STATELESS or id(value) in self._seen:
                continue
            self._seen.add(id(value))
            if not self._has_parts(value):
                self._pickled.append(value)
                continue
            if issubclass(type(value), ModuleType) and id(value) not in self._module_ids:
                # Ordinary access would load a lazy module.
                namespace = object.__getattribute__(value, "__dict__")
                self._library_globals.append((namespace, dict(namespace)))
                continue

            if type(value) in _COLLECTIONS and len(value) > room:  # type: ignore[arg-type]
                raise OverflowError
            parts = self._parts_of(value)
            room -= len(parts)
            if room < 0:
                raise OverflowError
            self._parts.append((value, parts))
            pending += parts

    def _has_parts(self, value: object) -> bool:
        # `isinstance` would evaluate a lazy proxy.
        kind = type(value)
        if kind in _CONTAINERS or issubclass(kind, (FunctionType, ModuleType, type)):
            return True
        # The pickle of a task is only its name, and that of an instance may leave out its state.
        is_own = self._project.contains(kind.__module__) or kind.__module__.startswith("dagmar.")
        return is_own and _native_base(kind) in (object, *_SCALARS, *_COLLECTIONS)

    def _parts_of(self, value: Any) -> list[object]:
        """Nothing for the classes and functions of libraries."""
        kind = type(value)
        if kind is FunctionType:
            # A decorator of a library gives its wrapper the module of the function.
            if not self._project.contains(value.__module__):
                return []
            return [value.__defaults__, value.__kwdefaults__, value.__closure__, vars(value)]
        if issubclass(kind, ModuleType):
            return _entries(value)
        if issubclass(kind, type):
            is_own = self._project.contains(value.__module__)
            return [*_entries(value), *value.__bases__] if is_own else []

        # Python creates this dictionary on first use, which changes the referents.
        parts = [object.__getattribute__(value, "__dict__")] if kind.__dictoffset__ else []
        if issubclass(kind, dict):
            # Keys that are strings are not among the referents.
            parts += dict.keys(value)
        return parts + gc.get_referents(value)

    def _dump(self) -> tuple[bytes, list[object]]:
        """The pickle of the objects without parts, and those with parts that they contain."""
        if not self._pickled:
            return b"", []
        file = _LimitedFile()
        pickler = _StatePickler(file, 5)
        pickler.has_parts = self._has_parts
        pickler.contained = []
        pickler.dump(self._pickled)
        return file.getvalue(), pickler.contained


class _StatePickler(Pickler):
    """Its output is only compared, and never loaded."""

    has_parts: Any
    contained: list[object]

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        if value is tuple:
            return NotImplemented
        if self.has_parts(value):
            self.contained.append(value)
            return tuple, (id(value),)
        if kind in _STATELESS:
            return tuple, (id(value),)
        if kind in (LockType, RLock):
            return tuple, (repr(value),)
        if "torch" in sys.modules and issubclass(kind, sys.modules["torch"].Tensor):
            # Its own pickle lacks the gradient, and starts with a copy of all data.
            _check_size(value.numel() * value.element_size())
            return tuple, (value.tolist(), value.dtype, value.grad, value.requires_grad)
        if "numpy" in sys.modules and issubclass(kind, sys.modules["numpy"].ndarray):
            _check_size(value.nbytes)
        return NotImplemented


class _LimitedFile(BytesIO):
    def write(self, data: Any) -> int:
        _check_size(self.tell() + memoryview(data).nbytes)
        return super().write(data)


def _check_size(size: int) -> None:
    if size > _PICKLE_BYTES_MAX:
        raise OverflowError


def _entries(namespace: object) -> list[object]:
    parts: list[object] = []
    for entry in vars(namespace).items():
        if entry[0] not in _OF_PYTHON:
            parts += entry
    return parts


def _native_base(cls: type) -> type:
    """The nearest base class that is not written in Python."""
    for base in cls.__mro__:
        has_native_constructor = type(vars(base).get("__new__")) is BuiltinFunctionType
        if has_native_constructor or not base.__flags__ & _HEAP_TYPE:
            return base
    return object


def _random_generators() -> list[object]:
    """The import may have seeded that of a library, as `Faker.seed` does."""
    random = sys.modules.get("random")
    kind, global_generator = getattr(random, "Random", None), getattr(random, "_inst", None)
    found = gc.get_objects() if kind else []
    return [value for value in found if type(value) is kind and value is not global_generator]
