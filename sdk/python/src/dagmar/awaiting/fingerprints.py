"""Hashes arguments, so that a function that starts again in another process finds its calls."""

from __future__ import annotations

import hashlib
import json
import sys
from collections.abc import Callable
from types import CodeType
from typing import Any

from dagmar.runtime import objects

#: What decides the behavior of a function that travels by value. Its file is left out, because each
#: worker has the project in another directory, and so are its lines, which any edit above it moves.
_CODE_FIELDS = (
    *("co_name", "co_flags", "co_argcount", "co_posonlyargcount", "co_kwonlyargcount"),
    *("co_code", "co_exceptiontable", "co_consts"),
    *("co_names", "co_varnames", "co_freevars", "co_cellvars"),
)
#: The entries with which cloudpickle describes the module of such a function.
_MODULE_ENTRIES = {"__package__", "__name__", "__path__", "__file__"}


def of_json(value: Any) -> str:
    """The order of a dictionary counts, because the result of a task can depend on it."""
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()


def of_object(value: object, identify_link: Callable[[Any], Any]) -> str:
    """Hashes a pickle that depends neither on the order of sets nor on which strings are shared.

    `identify_link` returns the JSON that stands for a file or a reference inside the value.
    """
    try:
        return _Hasher(identify_link, sorts_sets=True).hash(value)
    except _CyclicSet:
        return _Hasher(identify_link, sorts_sets=False).hash(value)


class _CyclicSet(BaseException):
    """An element of a set refers to that set. This passes the handlers for unpicklable values."""


class _Hasher:
    def __init__(self, identify_link: Callable[[Any], Any], *, sorts_sets: bool) -> None:
        self._identify_link = identify_link
        self._sorts_sets = sorts_sets
        #: The hashes of sets by their `id`; None while the elements are being hashed.
        self._set_hashes: dict[int, str | None] = {}
        #: Prevents these ids from being reused.
        self._sets: list[object] = []

    def hash(self, value: object) -> str:
        file: Any = _HashingFile()
        links = objects.write("argument", value, file, replace=self._replace)
        return of_json([file.hash.hexdigest(), *map(self._identify_link, links)])

    def _replace(self, value: Any) -> bytes | None:
        if type(value) is str:
            return b"str " + value.encode(errors="surrogatepass")
        if self._sorts_sets and _is_unordered_set(type(value)):
            return f"{type(value).__name__} {self._hash_set(value)}".encode()
        if type(value) is CodeType:
            # Older versions of Python lack some of the fields.
            fields = [getattr(value, name, None) for name in _CODE_FIELDS]
            return f"code {self.hash(fields)}".encode()
        if type(value) is dict and _describes_module(value):
            return f"module {value['__name__']}".encode()
        return None

    def _hash_set(self, items: Any) -> str:
        if id(items) not in self._set_hashes:
            self._sets.append(items)
            self._set_hashes[id(items)] = None
            try:
                parts = [repr(it) if type(it) in (str, int) else self.hash(it) for it in items]
                if type(items) not in (set, frozenset):
                    cls, _, attributes = items.__reduce__()
                    parts.append(f"subclass {self.hash([cls, attributes])}")
            finally:
                del self._set_hashes[id(items)]
            self._set_hashes[id(items)] = of_json(sorted(parts))

        digest = self._set_hashes[id(items)]
        if digest is None:
            raise _CyclicSet
        return digest


def _is_unordered_set(cls: type) -> bool:
    """A subclass that iterates or pickles in its own way may have an order that a task can see."""
    if not issubclass(cls, (set, frozenset)):
        return False
    base = set if issubclass(cls, set) else frozenset
    methods = ("__iter__", "__reduce__", "__reduce_ex__")
    return all(getattr(cls, name) is getattr(base, name) for name in methods)


def _describes_module(entries: dict[Any, Any]) -> bool:
    if "__file__" not in entries or not entries.keys() <= _MODULE_ENTRIES:
        return False
    module = sys.modules.get(str(entries.get("__name__")))
    return module is not None and entries["__file__"] is getattr(module, "__file__", None)


class _HashingFile:
    """Has the methods of a file that `objects.write` uses, and keeps only a hash."""

    def __init__(self) -> None:
        self.hash = hashlib.sha256()
        self._position = 0

    def write(self, content: Any) -> None:
        view = memoryview(content)
        self.hash.update(view if view.c_contiguous else view.tobytes("A"))
        self._position += view.nbytes

    def tell(self) -> int:
        return self._position

    def seek(self, position: int) -> None:
        self._position = position

    def truncate(self) -> None:
        self.hash = hashlib.sha256()
