"""Restarts a child cold when the preloaded modules are not what a cold start would have imported.

That happens in two ways. The step's module sets an environment variable such as `OMP_NUM_THREADS`
before it imports a package; packages read these once, often in native code, so any variable may
matter. Or the step's search path leads to a different file than the server's did.
"""

from __future__ import annotations

import builtins
import os
import posix
import sys
from collections.abc import Callable, Iterable
from importlib.machinery import PathFinder, all_suffixes
from types import FrameType, ModuleType
from typing import Any, SupportsIndex

from dagmar.runtime import libraries, runner


class ImportGuard:
    """Watches for project modules that set variables. Most children run none of this code."""

    def __init__(self, preloaded: set[str]) -> None:
        self._preloaded = preloaded
        self._packages = {
            name
            for name in preloaded - {"dagmar"}
            if libraries.is_installed(libraries.module_file(sys.modules.get(name)))
        }
        self._library_prefixes = tuple(path + os.sep for path in libraries.library_dirs())
        self._original_import: Callable[..., ModuleType] = builtins.__import__
        self._original_environment: dict[bytes, bytes] | None = None
        #: The working directory and the command line of the step; None in the server.
        self.invocation: tuple[bytes, list[bytes]] | None = None
        # `os.environ` calls this before it changes.
        os.putenv = self._putenv

    def _putenv(self, name: Any, value: Any, /) -> None:
        is_first = self.invocation and runner.IMPORTING and self._original_environment is None
        if is_first and os.environb.get(os.fsencode(name)) != value and self._is_project_import():
            self._original_environment = dict(os.environb)
            self._original_import, builtins.__import__ = builtins.__import__, self._import
        posix.putenv(name, value)

    def _is_project_import(self) -> bool:
        """Whether the innermost module that is being imported belongs to the project."""
        frame: FrameType | None = sys._getframe()
        while frame and frame.f_code.co_name != "<module>":
            frame = frame.f_back
        return frame is not None and not frame.f_code.co_filename.startswith(self._library_prefixes)

    def _import(
        self, name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0
    ) -> ModuleType:
        if not runner.IMPORTING:
            # The function is already running, and a restart would repeat its work.
            if builtins.__import__ == self._import:
                builtins.__import__ = self._original_import
        elif level == 0 and name.partition(".")[0] in self._packages:
            self._restart_cold()
        return self._original_import(name, globals, locals, fromlist, level)

    def on_shadowed(self, package: str) -> None:
        """Handles a search path that resolves a package differently than the server's did."""
        if not self.invocation:
            return
        if runner.IMPORTING or not runner.has_started:
            self._restart_cold()
        # The function is already running, and a restart would repeat its work.
        if package in self._preloaded:
            for name in [name for name in sys.modules if name.partition(".")[0] == package]:
                del sys.modules[name]

    def _restart_cold(self) -> None:
        assert self.invocation is not None
        directory, argv = self.invocation
        os.chdir(directory)
        environment = self._original_environment or os.environb
        posix.execve(sys.executable, [os.fsencode(sys.executable), *argv[1:]], environment)


class MissingModules:
    """As the last finder on `sys.meta_path`, records the top-level modules that were not found."""

    def __init__(self) -> None:
        self.names: set[str] = set()

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        if path is None:
            self.names.add(name)


class WatchedPath(list[str]):
    """A `sys.path` that reports each module for which a new entry provides a different file.

    A finder cannot do this, because Python does not consult finders for loaded modules.
    """

    __slots__ = ("_entries", "_files", "_known_dirs", "_on_shadowed")

    #: The file of each preloaded module; None for modules that were not found.
    _files: dict[str, str | None]
    #: The directory entries that could provide one of these modules.
    _entries: set[str]
    _known_dirs: set[str]
    _on_shadowed: Callable[[str], None]

    @classmethod
    def install(
        cls, preloaded: set[str], missing: set[str], on_shadowed: Callable[[str], None]
    ) -> None:
        path = sys.path = cls(sys.path)
        loaded = preloaded.difference(sys.builtin_module_names)
        path._files = {name: libraries.module_file(sys.modules.get(name)) for name in loaded}
        path._files.update(dict.fromkeys(missing))
        path._entries = {name + suffix for name in path._files for suffix in ["", *all_suffixes()]}
        archives = [entry for entry in path if entry.endswith(".zip")]
        path._known_dirs = {*libraries.library_dirs(), *archives, path[0]}
        path._on_shadowed = on_shadowed

    def insert(self, index: SupportsIndex, directory: str) -> None:
        list.insert(self, index, directory)
        self._check([directory])

    def append(self, directory: str) -> None:
        self.insert(len(self), directory)

    def __setitem__(self, index: Any, value: Any) -> None:
        list.__setitem__(self, index, value)
        self._check(self)

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[Any, ...]:
        return list, (self[:],)

    def _check(self, directories: Iterable[object]) -> None:
        if self is not sys.path:
            return
        for directory in directories:
            if isinstance(directory, str) and directory not in self._known_dirs:
                try:
                    entries = os.listdir(directory or ".")
                except (OSError, ValueError):
                    continue
                for entry in self._entries.intersection(entries):
                    name = entry.partition(".")[0]
                    if self._is_shadowed(name, f"{directory}/{entry}"):
                        self._on_shadowed(name)

    def _is_shadowed(self, name: str, candidate: str) -> bool:
        file = self._files[name]
        if file in (candidate, f"{candidate}/__init__.py"):
            return False
        # A module that the child imported itself stays loaded, as in a cold start.
        if file and file != libraries.module_file(sys.modules.get(name)):
            return False
        spec = PathFinder.find_spec(name)
        if spec is None or file is None:
            return spec is not None
        return spec.origin is not None and os.path.realpath(spec.origin) != os.path.realpath(file)
