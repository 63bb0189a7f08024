"""Finds the listed modules that a step's module imports first, without running any of its code.

The scan reads the module from the top, and follows the imports of the project's modules. It ends
at the first statement that runs other code, since that may prepare a later import.

The late modules of these packages are added if any code that the module can import uses them.
"""

from __future__ import annotations

import ast
import contextlib
import os
import sys
from collections.abc import Iterator
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, resolve_name

from dagmar.runtime import libraries, runner
from dagmar.runtime.forkserver import packages
from dagmar.runtime.forkserver.imports import Imports
from dagmar.runtime.startup._dagmar_imports import is_library
from dagmar.runtime.startup._dagmar_pinned import pinned_source

#: The conditions whose blocks do not run during an import.
_FALSE_CONDITIONS = ("__name__ == '__main__'", "TYPE_CHECKING", "typing.TYPE_CHECKING")

#: The search for uses of late modules reads this many of the nearest files.
_SEARCHED_FILES_MAX = 200


class _End(Exception):
    """No later import may be done ahead."""


def scan(module: str, listed: tuple[str, ...], project: str) -> Imports:
    """Raises `ModuleNotFoundError` if there is no such module. This changes the search path."""
    runner.link_project(project)
    runner.enter_project()
    package = module.partition(".")[0]
    if find_spec(package) is None:
        raise ModuleNotFoundError(package)

    scanner = _Scanner(package, listed, project)
    scanner.found.search_path = sys.path[:]
    with contextlib.suppress(_End):
        scanner.visit_import(module, [])
    _add_late_modules(scanner.found, module, project)
    return scanner.found


def _add_late_modules(found: Imports, module: str, project: str) -> None:
    imported = {packages.top_level(name) for name, _ in found.statements}
    candidates = [name for name in packages.LATE_MODULES if packages.top_level(name) in imported]
    if not candidates:
        return

    search = _NameSearch(module, project)
    search.read_files()
    for candidate in candidates:
        if any(packages.contains(packages.LATE_MODULES[candidate], name) for name in search.names):
            found.late_modules.append(candidate)
            found.named_variables = search.variables


class _Scanner:
    def __init__(self, own_package: str, listed: tuple[str, ...], project: str) -> None:
        self.found = Imports()
        #: It is followed even if it is installed.
        self._own_package = own_package
        self._listed = listed
        self._project = project
        self._followed: dict[str, ModuleSpec | None] = {}
        #: The packages that have been imported so far, other than the listed ones.
        self._executed: set[str] = set()

    def visit_import(self, module: str, names: list[str]) -> None:
        package = module.partition(".")[0]
        spec = find_spec(package)
        if spec is None:
            # An import hook may provide it.
            self._executed.add(package)
            return

        location = _location(spec)
        is_project = bool(location) and not is_library(location)
        if not is_project and packages.contains(self._listed, module):
            self.found.statements.append((module, names))
            self.found.earlier_packages = self._executed.copy()
        elif is_project or package == self._own_package:
            followed = self._follow(module)
            if names == ["*"] and followed and followed.submodule_search_locations:
                # This also imports the submodules in `__all__`, which the scan does not know.
                raise _End
            # Each name may be a submodule.
            for name in names:
                self._follow(f"{module}.{name}")
        elif libraries.is_installed(location):
            self._executed.add(package)

    def _follow(self, module: str) -> ModuleSpec | None:
        parent_name, _, last_name = module.rpartition(".")
        parent = self._follow(parent_name) if parent_name else None
        if module in self._followed:
            return self._followed[module]

        spec = None
        if not parent_name:
            spec = find_spec(module)
        elif parent and parent.submodule_search_locations:
            # With the full name, Python would look for the parent among the loaded modules.
            spec = PathFinder.find_spec(last_name, list(parent.submodule_search_locations))
        self._followed[module] = spec

        if spec and spec.has_location and spec.origin:
            is_package = spec.submodule_search_locations is not None
            self._visit_file(spec.origin, module if is_package else parent_name)
        return spec

    def _visit_file(self, path: str, package: str) -> None:
        for statement in self._parse(path):
            self._visit_statement(statement, package)

    def _parse(self, path: str) -> list[ast.stmt]:
        try:
            # A pinned module stays the same as long as the server runs.
            source = pinned_source(os.path.realpath(path))
            if source is None:
                with open(path, "rb") as file:
                    source = file.read()
                is_in_project = path.startswith(self._project + os.sep)
                self.found.sources[os.path.relpath(path) if is_in_project else path] = source
            return ast.parse(source).body
        except (OSError, SyntaxError, ValueError):
            # It is not Python source, or the step is going to report the error.
            raise _End from None

    def _visit_statement(self, statement: ast.stmt, package: str) -> None:
        if isinstance(statement, ast.Import):
            for alias in statement.names:
                self.visit_import(alias.name, [])
        elif isinstance(statement, ast.ImportFrom):
            try:
                module = resolve_name("." * statement.level + (statement.module or ""), package)
            except ImportError:
                raise _End from None
            self.visit_import(module, [alias.name for alias in statement.names])
        elif not _only_defines(statement):
            raise _End


class _NameSearch(_Scanner):
    """Follows all imports of the project's modules, also after other code and inside functions."""

    def __init__(self, module: str, project: str) -> None:
        super().__init__(packages.top_level(module), (), project)
        #: What the code uses of other modules, such as `torch.optim.SGD`.
        self.names: set[str] = set()
        self.variables: set[str] = set()
        self._files: list[tuple[str, str]] = []
        self.visit_import(module, [])

    def visit_import(self, module: str, names: list[str]) -> None:
        # `find_spec` raises this for a module without a spec, such as `__main__`.
        with contextlib.suppress(ValueError):
            super().visit_import(module, names)

    def _visit_file(self, path: str, package: str) -> None:
        if len(self._files) < _SEARCHED_FILES_MAX:
            self._files.append((path, package))

    def read_files(self) -> None:
        # The list grows meanwhile.
        for path, package in self._files:
            with contextlib.suppress(_End):
                self._read(list(ast.walk(ast.Module(self._parse(path), []))), package)

    def _read(self, nodes: list[ast.AST], package: str) -> None:
        full_names: dict[str, str] = {}
        for node in nodes:
            if isinstance(node, (ast.Import, ast.ImportFrom)):
                full_names.update(_bound_names(node))
                with contextlib.suppress(_End):
                    self._visit_statement(node, package)

        for node in nodes:
            if isinstance(node, ast.Constant) and isinstance(node.value, str):
                if node.value.isidentifier():
                    self.variables.add(node.value)
            elif name := _full_name(node, full_names):
                self.names.add(name)


def _bound_names(statement: ast.Import | ast.ImportFrom) -> Iterator[tuple[str, str]]:
    """Yields each name that an import assigns, with the full name of what it stands for."""
    for alias in statement.names:
        if isinstance(statement, ast.ImportFrom):
            yield alias.asname or alias.name, f"{statement.module}.{alias.name}"
        elif alias.asname:
            yield alias.asname, alias.name
        else:
            package = packages.top_level(alias.name)
            yield package, package


def _full_name(node: ast.AST, full_names: dict[str, str]) -> str | None:
    """None unless the node is an imported name, or a chain of attributes of one."""
    if isinstance(node, ast.Attribute) and (owner := _full_name(node.value, full_names)):
        return f"{owner}.{node.attr}"
    return full_names.get(node.id) if isinstance(node, ast.Name) else None


def _location(spec: ModuleSpec) -> str:
    """The file or directory of a module; "" for one that is built into the interpreter."""
    if spec.has_location and spec.origin:
        return spec.origin
    return next(iter(spec.submodule_search_locations or []), "")


def _only_defines(statement: ast.stmt) -> bool:
    """Whether a statement calls nothing, and changes nothing but the names of its module."""
    if isinstance(statement, ast.If):
        return not statement.orelse and ast.unparse(statement.test) in _FALSE_CONDITIONS
    if isinstance(statement, (ast.FunctionDef, ast.AsyncFunctionDef)):
        return not statement.decorator_list and _is_passive(statement.args)
    if isinstance(statement, ast.ClassDef):
        has_passive_bases = all(map(_is_passive, statement.bases)) and not statement.keywords
        has_passive_body = all(map(_only_defines, statement.body))
        return has_passive_bases and has_passive_body and not statement.decorator_list
    is_simple = isinstance(statement, (ast.Assign, ast.AnnAssign, ast.Expr, ast.Pass))
    return is_simple and _is_passive(statement)


def _is_passive(tree: ast.AST) -> bool:
    """Whether code has no call, and no assignment to an item or an attribute."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Call):
            return False
        if isinstance(node, (ast.Subscript, ast.Attribute)) and isinstance(node.ctx, ast.Store):
            return False
    return True
