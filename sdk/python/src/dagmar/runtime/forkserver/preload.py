"""Does the imports that the steps of a server would start with, and checks what they did."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Iterator
from importlib.machinery import ModuleSpec, PathFinder

import dagmar
from dagmar.runtime import libraries, parameters
from dagmar.runtime.forkserver import hazards, packages, reseed, traced
from dagmar.runtime.forkserver.imports import Imports, Statement

#: The SDK loads these on first use, which in the module of a step comes right after its imports.
_SDK_NAMES = ("task", "pipeline", "dynamic", "File")


class Preloaded:
    """What the imports have loaded, and what they have looked for in vain."""

    def __init__(self) -> None:
        #: Top-level modules that were loaded or not found.
        self.modules: set[str] = set()
        #: Those of them that only `warm` or a late module has loaded. A step may import them later.
        self.further_modules: set[str] = set()
        #: Those of the latter that only `warm` has asked for.
        self.warm_modules: set[str] = set()
        #: Those of them that were found as folders of the project.
        self.folders: set[str] = set()
        self.missing_variables: set[bytes] = set()
        #: The variables that late modules have read, which a step would have had time to set.
        self.late_variables: set[str] = set()
        #: The variables that the imports have set, with their values before and after.
        self.changed_variables: dict[bytes, tuple[bytes | None, bytes]] = {}


def preload(
    imports: Imports, baseline: set[str], check_process: Callable[[], str]
) -> Preloaded | None:
    """Returns None once it has left an import out of `imports`, which spoils this process.

    `baseline` names the modules of a cold start. `check_process` returns a hazard or "".
    """
    names = [*(module for module, _ in imports.statements), *imports.warm_modules]
    has_packages = not all(map(_is_sdk_or_standard, names))
    with contextlib.ExitStack() as stack:
        # This loads `random`, which each child then has to seed.
        if has_packages:
            with traced.observed():
                stack.enter_context(reseed.track_generators())
        loader = _Loader(imports, baseline, check_process, tracks_generators=has_packages)
        stack.enter_context(_only_libraries(loader.folder_contents, loader.missing))
        stack.enter_context(_recording_variables(loader.preloaded, loader.read_variables))
        return loader.load_all()


class _Loader:
    """Checks each import by itself, so that a hazard has a known cause."""

    def __init__(
        self,
        imports: Imports,
        baseline: set[str],
        check_process: Callable[[], str],
        tracks_generators: bool,
    ) -> None:
        self._imports = imports
        self._baseline = baseline
        self._check_process = check_process
        self._tracks_generators = tracks_generators
        self.preloaded = Preloaded()
        self.missing = _MissingModules(imports.search_path, self.preloaded.folders)
        self.folder_contents = _FolderContents(self.preloaded.folders)
        self.read_variables: set[str] = set()

    def load_all(self) -> Preloaded | None:
        preloaded = self.preloaded
        preloaded.modules = self._top_level_modules()
        for statement in self._imports.statements:
            if not self._load(statement):
                return None
        first_modules = preloaded.modules.copy()

        for module in self._imports.warm_modules:
            if not self._load((module, [])):
                return None
        preloaded.warm_modules = preloaded.modules - first_modules

        for module in self._imports.late_modules:
            # Its package may have been left out.
            if packages.top_level(module) in sys.modules and not self._load_late(module):
                return None
        preloaded.further_modules = preloaded.modules - first_modules
        return preloaded

    def _load(self, statement: Statement) -> bool:
        """Returns whether the import has passed the checks."""
        known = set(sys.modules)
        with traced.observed():
            hazard = _import_silently(*statement)
        loaded = set(sys.modules) - known
        top_level = self._top_level_modules() - self.preloaded.modules
        self.preloaded.modules |= top_level

        # Later imports would set up their loggers differently, or draw other numbers.
        setting = hazards.configured_logging()
        if self._tracks_generators:
            setting = setting or reseed.fixed_seed()
        hazard = setting or self.folder_contents.hazard or hazard
        hazard = hazard or hazards.editable_modules(loaded)
        hazard = hazard or hazards.shadowed_modules(top_level, self._imports.search_path)
        if loaded and not _is_sdk_or_standard(statement[0]):
            hazard = hazard or self._check_process()
        if hazard:
            self._imports.leave_out(statement, hazard, affects_later_imports=bool(setting))
        return not hazard

    def _load_late(self, module: str) -> bool:
        self.read_variables.clear()
        if not self._load((module, [])):
            return False
        self.preloaded.late_variables |= self.read_variables
        if named := self.read_variables & self._imports.named_variables:
            hazard = f"it reads the variable {min(named)}, which the project may set first"
            self._imports.leave_out((module, []), hazard, affects_later_imports=False)
        return not named

    def _top_level_modules(self) -> set[str]:
        loaded = {name for name in set(sys.modules) - self._baseline if "." not in name}
        return loaded | self.missing.names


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
def _recording_variables(preloaded: Preloaded, read_variables: set[str]) -> Iterator[None]:
    before = dict(os.environb)

    def on_read(name: bytes) -> None:
        read_variables.add(os.fsdecode(name))
        if name not in parameters.ENVIRONMENT:
            preloaded.missing_variables.add(name)

    with parameters.recording_reads(on_read):
        yield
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
