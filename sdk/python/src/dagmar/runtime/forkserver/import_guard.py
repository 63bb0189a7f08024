"""Restarts a child cold when the preloaded modules are not what a cold start would have imported.

That is so if the step has other sources, variables or modules than the server had. It also happens
when code that runs before an import sets a variable such as `OMP_NUM_THREADS`, or changes the
search path. That code is a package that is not preloaded, or the project if the module is late
or one of `warm`.

Most steps do their imports first. Only the others get the hooks of this module.
"""

from __future__ import annotations

import _signal
import builtins
import os
import posix
import sys
from collections.abc import Callable, Iterable, Iterator
from importlib.machinery import PathFinder, all_suffixes
from types import FrameType, ModuleType
from typing import Any, NoReturn, SupportsIndex

from dagmar.runtime import libraries, parameters, resident, runner, tracing
from dagmar.runtime.forkserver import packages, traced
from dagmar.runtime.forkserver.imports import Imports
from dagmar.runtime.forkserver.preload import Preloaded


class ImportGuard:
    def __init__(self, imports: Imports, preloaded: Preloaded) -> None:
        self._imports = imports
        self._preloaded = preloaded
        self._shadowing = _Shadowing(preloaded.modules, preloaded.folders)
        self._server = os.getpid()
        self._needs_hooks = bool(
            imports.earlier_packages or preloaded.further_modules or preloaded.late_variables
        )
        self._left_out_packages = tuple(map(packages.top_level, imports.left_out))
        reasons = [f"`{name}` is not preloaded: {why}" for name, why in imports.left_out.items()]
        self._explanation = "; ".join(reasons).encode(errors="replace")
        self._original_import: Callable[..., ModuleType] = builtins.__import__
        self._has_set_variable = False
        self._environment: dict[bytes, bytes] = {}
        self._directory = b""
        self._argv: list[bytes] = []

    def begin(self, directory: bytes, argv: list[bytes]) -> None:
        """Called in a child, with the working directory and the command line of its step."""
        self._directory, self._argv = directory, argv
        self._environment = dict(parameters.ENVIRONMENT)
        if not self._imports.is_current():
            # Later steps get a new server.
            if os.getppid() == self._server:
                os.kill(self._server, _signal.SIGKILL)
            self._restart_cold("its code has changed since the fork server read it")

        for name in self._preloaded.missing_variables.intersection(parameters.ENVIRONMENT):
            self._restart_cold(f"an import reads the variable {os.fsdecode(name)}")
        if self._explanation:
            parameters.set_variable(runner.COLD_START, self._explanation)
        runner.on_project_entered = self._on_project_entered

    def missing_variables(self) -> set[bytes]:
        return self._preloaded.missing_variables

    def _on_project_entered(self) -> None:
        for module in self._shadowing.provided_by(sys.path):
            self._restart_cold(f"the project has a module `{module}`, which a package imports")
        for folder in self._preloaded.folders:
            if PathFinder.find_spec(folder) is None:
                self._restart_cold(f"the project has no folder `{folder}`, which a package found")
        if self._needs_hooks:
            # `os.environ` calls this before it changes.
            os.putenv = self._putenv
            sys.path = _WatchedPath(sys.path, self._on_new_directories)

    def _putenv(self, name: Any, value: Any, /) -> None:
        if runner.IMPORTING and os.environb.get(os.fsencode(name)) != value:
            self._on_new_variable(os.fsdecode(name))
        posix.putenv(name, value)

    def _on_new_variable(self, name: str) -> None:
        importing = _modules_being_imported()
        if not importing or self._is_vetted(importing[0]):
            return

        if name in self._preloaded.late_variables:
            self._restart_cold(f"`{importing[0]}` sets {name}, which a later import reads")

        # Packages such as MLflow set variables for their own use.
        is_shared = name in os.environ or os.fsencode(name) in self._preloaded.missing_variables
        if is_shared and self._is_before_preloaded(importing):
            self._restart_cold(f"`{importing[0]}` sets {name} before other imports")

        # Packages often read variables in native code, so any that the project sets may matter.
        is_project = not _is_installed(importing[0])
        if is_project and self._preloaded.warm_modules and not self._has_set_variable:
            self._has_set_variable = True
            self._original_import, builtins.__import__ = builtins.__import__, self._import

    def _is_vetted(self, module: str) -> bool:
        is_listed = packages.contains(packages.PACKAGES, module)
        return is_listed and not packages.contains(self._left_out_packages, module)

    def _import(
        self, name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0
    ) -> ModuleType:
        """Replaces `__import__` once the project has set a variable."""
        package = name.partition(".")[0]
        if not runner.IMPORTING:
            # The function is already running, and a restart would repeat its work.
            if builtins.__import__ == self._import:
                builtins.__import__ = self._original_import
        elif level == 0 and package in self._preloaded.warm_modules and _is_installed(package):
            self._restart_cold(f"its module sets a variable before it imports `{package}`")
        return self._original_import(name, globals, locals, fromlist, level)

    def _on_new_directories(self, directories: Iterable[object]) -> None:
        for module in self._shadowing.provided_by(directories):
            is_further = module in self._preloaded.further_modules
            if not is_further and not self._is_before_preloaded(_modules_being_imported()):
                # A cold start would have loaded it by now, too.
                continue
            if runner.IMPORTING:
                self._restart_cold(f"it adds another module `{module}` to the search path")
            # The function is already running, and a restart would repeat its work.
            for name in [name for name in sys.modules if name.partition(".")[0] == module]:
                del sys.modules[name]

    def _is_before_preloaded(self, importing: list[str]) -> bool:
        return not self._imports.earlier_packages.isdisjoint(map(packages.top_level, importing))

    def _restart_cold(self, reason: str) -> NoReturn:
        resident.return_socket()
        if traced.tracer:
            traced.tracer.start_cold(reason)
        os.chdir(self._directory)
        environment = self._environment
        for name, (before, after) in self._preloaded.changed_variables.items():
            if environment.get(name) == after:
                del environment[name]
                if before is not None:
                    environment[name] = before
        environment[runner.COLD_START] = os.fsencode(reason)
        posix.execve(sys.executable, [os.fsencode(sys.executable), *self._argv[1:]], environment)


def _is_installed(module: str) -> bool:
    return libraries.is_installed(libraries.module_file(sys.modules.get(module)))


def _modules_being_imported() -> list[str]:
    """The innermost one is first."""
    names = []
    frame: FrameType | None = sys._getframe()
    while frame:
        name = frame.f_globals.get("__name__")
        if frame.f_code.co_name == "<module>" and name not in (None, "__main__"):
            names.append(str(name))
        frame = frame.f_back
    return names


class _Shadowing:
    """Finds the modules for which the search path leads to another file than the server's did."""

    def __init__(self, modules: set[str], folders: set[str]) -> None:
        #: Empty for a folder, and for a module that was not found.
        self._files = {
            name: libraries.module_file(sys.modules.get(name))
            for name in modules.difference(sys.builtin_module_names)
        }
        self._missing = modules.difference(sys.modules, folders)
        #: The directory entries that could provide one of these modules.
        self._entries = {name + suffix for name in self._files for suffix in ["", *all_suffixes()]}
        archives = [entry for entry in sys.path if entry.endswith(".zip")]
        self._known_dirs = {*libraries.library_dirs(), *archives, sys.path[0]}

    def provided_by(self, directories: Iterable[object]) -> Iterator[str]:
        """Yields those that are in one of these entries of the search path."""
        for directory in directories:
            if not isinstance(directory, str) or directory in self._known_dirs:
                continue
            for entry in self._entries_in(directory):
                name = entry.partition(".")[0]
                if self._is_shadowed(name, f"{directory}/{entry}"):
                    yield name

    def _entries_in(self, directory: str) -> set[str]:
        if tracing.IS_TRACED:
            # With a listing, any new file would be a cache miss. These are the lookups of a new
            # interpreter, so the step depends on the absence of the same files.
            return {name for name in self._files if PathFinder.find_spec(name, [directory])}
        try:
            return self._entries.intersection(os.listdir(directory or "."))
        except (OSError, ValueError):
            return set()

    def _is_shadowed(self, name: str, candidate: str) -> bool:
        file = self._files[name]
        if file in (candidate, f"{candidate}/__init__.py"):
            return False
        # A module that the child imported itself stays loaded, as in a cold start.
        if file and file != libraries.module_file(sys.modules.get(name)):
            return False
        spec = PathFinder.find_spec(name)
        if spec is None or name in self._missing:
            return spec is not None
        return spec.origin is not None and os.path.realpath(spec.origin) != os.path.realpath(file)


class _WatchedPath(list[str]):
    """A `sys.path` that reports its new entries.

    A finder cannot do this, because Python does not consult finders for loaded modules.
    """

    __slots__ = ("_on_new",)

    def __init__(self, entries: list[str], on_new: Callable[[Iterable[object]], None]) -> None:
        super().__init__(entries)
        self._on_new = on_new

    def insert(self, index: SupportsIndex, directory: str) -> None:
        list.insert(self, index, directory)
        if self is sys.path:
            self._on_new([directory])

    def append(self, directory: str) -> None:
        self.insert(len(self), directory)

    def __setitem__(self, index: Any, value: Any) -> None:
        list.__setitem__(self, index, value)
        if self is sys.path:
            self._on_new(self)

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[Any, ...]:
        return list, (self[:],)
