"""Does the imports that the steps of a server would start with, and checks what they did."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Iterator
from importlib.machinery import ModuleSpec, PathFinder

import dagmar
from dagmar.runtime import libraries
from dagmar.runtime.forkserver import hazards, packages, reseed, traced
from dagmar.runtime.forkserver.imports import Imports, Statement

#: The SDK loads these on first use, which in the module of a step comes right after its imports.
_SDK_NAMES = ("task", "pipeline", "dynamic", "File")


class Preloaded:
    """What the imports have loaded, and what they have looked for in vain."""

    def __init__(self) -> None:
        #: Top-level modules that were loaded or not found.
        self.modules: set[str] = set()
        #: Those of them that came with the further modules. The step may import them at any time.
        self.warm_modules: set[str] = set()
        #: Those of them that were found as folders of the project.
        self.folders: set[str] = set()
        self.missing_variables: set[bytes] = set()
        #: The variables that they have set, with their values before and after.
        self.changed_variables: dict[bytes, tuple[bytes | None, bytes]] = {}


class Rejection:
    """An import that has failed a check."""

    def __init__(self, statement: Statement, hazard: str, affects_later_imports: bool) -> None:
        self.statement = statement
        self.hazard = hazard
        self.affects_later_imports = affects_later_imports


def preload(
    imports: Imports, baseline: set[str], check_process: Callable[[], str]
) -> Preloaded | Rejection:
    """`baseline` names the modules of a cold start. `check_process` returns a hazard or ""."""
    preloaded = Preloaded()
    missing = _MissingModules(imports.search_path, preloaded.folders)
    folder_contents = _FolderContents(preloaded.folders)

    def all_modules() -> set[str]:
        return {name for name in set(sys.modules) - baseline if "." not in name} | missing.names

    def load(statement: Statement) -> Rejection | None:
        known = set(sys.modules)
        hazard = _import_silently(*statement)
        loaded = set(sys.modules) - known
        top_level = all_modules() - preloaded.modules
        preloaded.modules |= top_level

        with traced.unobserved():
            # Later imports would draw other numbers, or set up their loggers differently.
            if setting := hazards.configured_logging() or (has_packages and reseed.fixed_seed()):
                return Rejection(statement, setting, affects_later_imports=True)
            hazard = folder_contents.hazard or hazard or hazards.editable_modules(loaded)
            hazard = hazard or hazards.shadowed_modules(top_level, imports.search_path)
            if loaded and not _is_sdk_or_standard(statement[0]):
                hazard = hazard or check_process()
        return Rejection(statement, hazard, affects_later_imports=False) if hazard else None

    names = [*(module for module, _ in imports.statements), *imports.further_modules]
    has_packages = not all(map(_is_sdk_or_standard, names))
    with contextlib.ExitStack() as stack:
        # This loads `random`, which each child then has to seed.
        if has_packages:
            stack.enter_context(reseed.track_generators())
        stack.enter_context(_only_libraries(folder_contents, missing))
        stack.enter_context(_recording_variables(preloaded))

        preloaded.modules = all_modules()
        for statement in imports.statements:
            if rejection := load(statement):
                return rejection

        first_modules = preloaded.modules.copy()
        for module in imports.further_modules:
            if rejection := load((module, [])):
                return rejection
        preloaded.warm_modules = preloaded.modules - first_modules
    return preloaded


def _is_sdk_or_standard(module: str) -> bool:
    return packages.contains(("dagmar", *packages.STANDARD_MODULES), module)


class _MissingModules:
    """As the last finder on `sys.meta_path`, records the top-level modules that are not installed.

    Python takes any folder of that name for a namespace package, such as `datasets` when
    transformers looks for it. The server finds it too, since that runs no code of the project. Its
    `__path__` follows `sys.path`, so each child gets the folder in its own copy.
    """

    def __init__(self, search_path: list[str], folders: set[str]) -> None:
        self.names: set[str] = set()
        self._search_path = search_path
        self._folders = folders

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if path is not None:
            return None
        self.names.add(name)
        parents = [entry for entry in self._search_path if os.path.isdir(os.path.join(entry, name))]
        spec = PathFinder.find_spec(name, parents)
        for parent in parents:
            # Children must not inherit its listing.
            sys.path_importer_cache.pop(parent, None)
        if spec is None or spec.origin is not None:
            return None
        self._folders.add(name)
        return spec


class _FolderContents:
    """As the first finder, refuses the modules inside the project's folders."""

    def __init__(self, folders: set[str]) -> None:
        self.hazard = ""
        self._folders = folders

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        if name.rpartition(".")[0] in self._folders:
            self.hazard = f"a package imports `{name}` from a folder of the project"
            raise ImportError(self.hazard)


@contextlib.contextmanager
def _only_libraries(first: _FolderContents, last: _MissingModules) -> Iterator[None]:
    """Restricts the search path, so that no code is imported from the project."""
    search_path = sys.path[:]
    restricted = [*libraries.library_dirs(), search_path[0]]
    sys.path[:] = restricted
    sys.meta_path[:] = [first, *sys.meta_path, last]
    yield
    sys.path[:] = [*search_path, *(path for path in sys.path if path not in restricted)]
    sys.meta_path[:] = [finder for finder in sys.meta_path if finder not in (first, last)]


@contextlib.contextmanager
def _recording_variables(preloaded: Preloaded) -> Iterator[None]:
    before = dict(os.environb)
    environment_type = type(os.environ)
    original = environment_type.__getitem__

    def look_up(environment: os._Environ[str], name: str) -> str:
        try:
            return original(environment, name)
        except KeyError:
            preloaded.missing_variables.add(os.fsencode(name))
            raise

    environment_type.__getitem__ = look_up  # type: ignore[method-assign]
    yield
    environment_type.__getitem__ = original  # type: ignore[method-assign]
    for name, value in os.environb.items():
        if before.get(name) != value:
            preloaded.changed_variables[name] = before.get(name), value
            preloaded.missing_variables.discard(name)


def _import_silently(module: str, names: list[str]) -> str:
    """Returns a hazard or "". Printing is one, because every step would have to print the same."""
    reader, writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    for fd in (1, 2):
        os.dup2(writer, fd)
    os.close(writer)

    with open(reader, "rb", buffering=0) as output:
        try:
            __import__(module, fromlist=names)
            if module == "dagmar":
                for name in _SDK_NAMES:
                    getattr(dagmar, name)
            sys.stdout.flush()
            sys.stderr.flush()
        except BaseException as error:
            return f"`{module}` cannot be imported from the installed packages: {error!r}"
        finally:
            discard_output()
        printed = output.read(200) or b""
    line = printed.decode(errors="replace").strip().partition("\n")[0]
    return f"an import prints {line!r}" if printed else ""


def discard_output() -> None:
    with open(os.devnull, "wb") as devnull:
        for fd in (1, 2):
            os.dup2(devnull.fileno(), fd)
