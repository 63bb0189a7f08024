"""Project modules that the server compiles but does not run: each child executes them itself.

Otherwise a child would read `__pycache__`, or recompile the module in every fresh workspace.
"""

from __future__ import annotations

import _imp
import contextlib
import os
import posix
import sys
import warnings
from importlib import _bootstrap, import_module, machinery
from itertools import takewhile
from types import CodeType, ModuleType
from typing import Any

#: The source and the code of each module, by name.
_COMPILED: dict[str, tuple[bytes, CodeType]] = {}

#: The modules of meta path finders that do not intercept project files.
_PASSIVE_FINDERS = ("_frozen_importlib", "_distutils_hack", "_virtualenv")

#: The number of path hooks unless a package adds one: Python's two, and the one from `install`.
_DEFAULT_PATH_HOOKS = 3


def install(sources: dict[str, bytes]) -> None:
    """Compiles modules. Later imports use the code if the file still has the same source."""
    for name, source in sources.items():
        # Errors and warnings belong in the output of the step that imports the module.
        with contextlib.suppress(Exception), warnings.catch_warnings():
            warnings.simplefilter("error")
            _COMPILED[name] = source, compile(source, name, "exec", dont_inherit=True)
    hook = machinery.FileFinder.path_hook(
        (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
        (_source_loader, machinery.SOURCE_SUFFIXES),  # type: ignore[arg-type]
        (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
    )
    # Directly before Python's own hook, so that hooks from packages keep their precedence.
    sys.path_hooks.insert(-1, hook)


def _source_loader(name: str, path: str) -> machinery.SourceFileLoader:
    if name in _COMPILED and _is_current(name, path):
        return _PrecompiledLoader(name, path)
    return machinery.SourceFileLoader(name, path)


def _is_current(name: str, path: str) -> bool:
    source = _COMPILED[name][0]
    try:
        fd = posix.open(path, os.O_RDONLY)
        try:
            return os.read(fd, len(source) + 1) == source
        finally:
            os.close(fd)
    except OSError:
        return False


class _PrecompiledLoader(machinery.SourceFileLoader):
    def get_code(self, fullname: str) -> CodeType:
        _, code = _COMPILED[self.name]
        _imp._fix_co_filename(code, self.path)  # type: ignore[attr-defined]
        return code


class FastImporter:
    """Imports precompiled top-level modules without Python's finders.

    The finders account for a quarter of the cost of a short step.
    """

    def __init__(self) -> None:
        self._finders = sys.meta_path[:]
        earlier = takewhile(lambda finder: finder is not machinery.PathFinder, self._finders)
        is_standard = (
            all(getattr(finder, "__module__", "") in _PASSIVE_FINDERS for finder in earlier)
            and len(sys.path_hooks) == _DEFAULT_PATH_HOOKS
            and not sys.pycache_prefix
        )
        names = [name for name in _COMPILED if is_standard and "." not in name]
        self._prepared = {name: _prepare(name) for name in names}

    def import_module(self, name: str) -> ModuleType:
        """Equivalent to `importlib.import_module`."""
        if name not in self._prepared or name in sys.modules or sys.meta_path != self._finders:
            return import_module(name)
        spec, lock, cache_path, preferred_paths = self._prepared[name]
        directory = sys.path[0]
        path = f"{directory}/{name}.py"
        for preferred in preferred_paths:
            if os.access(directory + preferred, os.F_OK):
                return import_module(name)
        if not _is_current(name, path):
            return import_module(name)
        module = sys.modules[name] = ModuleType(name)
        module.__package__, module.__loader__, module.__spec__ = "", spec.loader, spec
        module.__file__ = spec.origin = spec.loader.path = path
        module.__dict__["__cached__"] = spec._cached = directory + cache_path
        # Other threads that import the module must wait until it has run.
        lock.acquire()
        spec._initializing = True
        try:
            exec(spec.loader.get_code(name), module.__dict__)
        except BaseException:
            sys.modules.pop(name, None)
            raise
        finally:
            spec._initializing = False
            lock.release()
        return sys.modules[name]


def _prepare(name: str) -> tuple[Any, Any, str, list[str]]:
    """A module's spec, its import lock, its cache file, and the files that take precedence over it.

    The paths are suffixes to append to the module's directory.
    """
    spec: Any = machinery.ModuleSpec(name, _PrecompiledLoader(name, ""), origin=f"./{name}.py")
    spec.has_location = True
    lock = _bootstrap._get_module_lock(name)  # type: ignore[attr-defined]
    preferred_paths = [f"/{name}{suffix}" for suffix in ["", *machinery.EXTENSION_SUFFIXES]]
    return spec, lock, spec.cached[1:], preferred_paths
