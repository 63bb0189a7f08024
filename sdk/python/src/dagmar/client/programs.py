"""Imports a program as its steps do, and finds the pipeline in it that the user means."""

from __future__ import annotations

import importlib.util
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from importlib import machinery
from types import CodeType, FunctionType, ModuleType
from typing import Any, NoReturn

from dagmar.authoring import locations, project
from dagmar.authoring.options import suggestion
from dagmar.authoring.pipelines import PipelineFunction
from dagmar.authoring.tasks import Decorated
from dagmar.runtime import libraries, runner

IMPORTLIB_DIR = os.path.dirname(importlib.__file__) + os.sep

_LIBRARY_DIR = os.path.dirname(libraries.PACKAGE_DIR)
_SOURCE_DIR = "src"


class LoadError(Exception):
    """Has the fields of an error of the CLI."""

    def __init__(
        self,
        message: str,
        location: str = "",
        details: Sequence[str] = (),
        help: Sequence[str] = (),
    ) -> None:
        self.message, self.location, self.details, self.help = message, location, details, help


# Importing


def import_file(file: str, recorded_name: str, recorded_path: str | None) -> ModuleType:
    """Imports a program. For a retry, the other arguments say how its steps have imported it."""
    path = os.path.abspath(file)
    root, name = locations.import_root(path)
    if recorded_path is None:
        before, after = _search_path(path, root)
    else:
        recorded = [*recorded_path.split(os.pathsep), ""]
        gap = recorded.index("")
        before, after = recorded[:gap], [*filter(None, recorded[gap:])]
    _set_search_path(before, after)
    from_project = os.path.splitext(locations.relative(path))[0].replace(os.sep, ".")
    names = [recorded_name, name, from_project.removesuffix(".__init__")]
    found = next((it for it in names if _is_name_of(it, path)), None)
    if found is None and recorded_path is not None:
        return import_file(file, "", None)
    if found is None:
        has_dot = os.path.basename(path).count(".") > 1
        reason = "its name contains a dot" if has_dot else f"another module is called `{name}`"
        raise LoadError(f"steps cannot import {file}, because {reason}", help=["rename the file"])
    sys.argv = [file]
    return runner.import_user_module(found)


def _search_path(path: str, root: str) -> tuple[list[str], list[str]]:
    """The directories to search before and after the installed packages."""
    sources = [os.path.join(base, _SOURCE_DIR) for base in (os.getcwd(), project.root())]
    return [root], [os.path.dirname(path), *filter(_is_source_root, sources), project.root()]


def _is_source_root(directory: str) -> bool:
    if not os.path.isdir(directory) or os.path.exists(f"{directory}/__init__.py"):
        return False
    entries = [os.path.join(directory, name) for name in os.listdir(directory)]
    return any(it.endswith(".py") or os.path.exists(f"{it}/__init__.py") for it in entries)


def _set_search_path(before: list[str], after: list[str]) -> None:
    start = os.getcwd()
    before, after = ([os.path.abspath(it) for it in paths] for paths in (before, after))
    inherited = [path for path in sys.path if path not in ("", _LIBRARY_DIR)]
    sys.path[:] = dict.fromkeys([start, *before, *inherited, *after, _LIBRARY_DIR])
    outside = [it for it in before if os.path.isabs(project.portable(locations.relative(it)))]
    locations.loaded_from = locations.relative(outside[0]) if outside else ""
    if _find_sources not in sys.path_hooks:
        sys.path_hooks.insert(-1, _find_sources)
        sys.path_importer_cache.clear()


class _SourceLoader(machinery.SourceFileLoader):
    """Uses no bytecode, which misses an edit that keeps the size and the second of a file."""

    def path_stats(self, path: str) -> NoReturn:
        raise OSError


def _find_sources(directory: str) -> machinery.FileFinder:
    if not os.path.isdir(directory) or not locations.is_user_code(os.path.join(directory, "")):
        raise ImportError("not a directory of the project")
    return machinery.FileFinder(
        directory,
        (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
        (_SourceLoader, machinery.SOURCE_SUFFIXES),
        (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
    )


def _is_name_of(name: str, path: str) -> bool:
    """Whether importing `name` finds this file. It runs no package's code."""
    top, *rest = name.split(".")
    try:
        spec = importlib.util.find_spec(top) if top else None
    except ValueError:
        return False
    if spec is None:
        return False
    stems = [os.path.join(it, *rest) for it in spec.submodule_search_locations or []]
    files = [stem + suffix for stem in stems for suffix in (".py", "/__init__.py")]
    if spec.origin and not rest:
        files.append(spec.origin)
    return os.path.realpath(path) in map(os.path.realpath, files)


# Selecting


def select(module: ModuleType, file: str, name: str) -> tuple[str, Any]:
    """A name in a module, by default that of its main pipeline, with its pipeline or function."""
    name = name or _main_pipeline(module, file)
    found: Any = module
    for part in name.split("."):
        if not hasattr(found, part):
            raise _not_found(module, file, name)
        found = getattr(found, part)
    if _is_factory(found):
        found = _call_factory(found, f"{file}:{name}")
    if not callable(found) and not _is_compat_pipeline(found):
        kind = type(found).__name__
        raise LoadError(f"{file}:{name} is neither a pipeline nor a function; its type is {kind}")
    return name, found


def _main_pipeline(module: ModuleType, file: str) -> str:
    pipelines = _pipelines(module)
    if not pipelines:
        raise LoadError(
            f"{file} defines no pipeline",
            help=[
                "add `@dg.pipeline` to a function at its top level",
                f"dagmar run {file}:FUNCTION    runs one function as a step",
                f"dagmar run -- python {file}    runs the whole program as a step",
            ],
        )
    used = {id(it) for pipeline in pipelines.values() for it in _reachable(pipeline)}
    roots = [name for name, it in pipelines.items() if id(it) not in used] or [*pipelines]
    if len(roots) > 1:
        details = [f"{file}:{name}" for name in roots]
        advice = f"name one of them instead of {file}"
        raise LoadError(f"{file} defines {len(roots)} pipelines", details=details, help=[advice])
    return roots[0]


def _pipelines(module: ModuleType) -> dict[str, Any]:
    """The pipelines that a module defines, or else those that it imports."""
    pipelines = top_level_pipelines(module)
    own = {name: it for name, it in pipelines.items() if _is_defined_in(it, module)}
    return own or pipelines


def top_level_pipelines(module: ModuleType) -> dict[str, Any]:
    """The pipelines among the globals of a module, each under one name."""
    found: dict[int, tuple[str, Any]] = {}
    for name, value in list(vars(module).items()):
        if isinstance(value, PipelineFunction) or _is_compat_pipeline(value):
            found.setdefault(id(value), (name, value))
    # Next to a pipeline object, a function that mentions its class is probably not meant.
    return dict(found.values()) or {n: it for n, it in vars(module).items() if _is_factory(it)}


def is_imported(pipeline: Any, module: ModuleType) -> bool:
    """Whether a global of a module belongs to another module, which has it as a global too.

    One that a function of another module has made for this module does not.
    """
    if _is_defined_in(pipeline, module):
        return False
    if _is_compat_pipeline(pipeline):
        return True
    home = sys.modules.get(pipeline.__module__)
    return home is not None and any(value is pipeline for value in vars(home).values())


def _is_defined_in(pipeline: Any, module: ModuleType) -> bool:
    if _is_compat_pipeline(pipeline):
        return bool(pipeline._location[0] == module.__file__)
    return bool(pipeline.__module__ == module.__name__)


def _not_found(module: ModuleType, file: str, name: str) -> LoadError:
    pipelines = [*_pipelines(module)]
    functions = [key for key, value in vars(module).items() if callable(value)]
    details = [f"its pipelines: {', '.join(pipelines)}"] if pipelines else []
    advice = suggestion(name, [*pipelines, *functions])
    return LoadError(f"importing {file} does not define `{name}`{advice}", details=details)


def _reachable(start: Any) -> Iterator[Any]:
    """What a pipeline is built from, directly or through functions. None of it is called."""
    seen, pending = {id(start)}, [start]
    while pending:
        for value in _parts(pending.pop()):
            if id(value) not in seen:
                seen.add(id(value))
                pending.append(value)
                yield value


def _parts(value: Any) -> list[Any]:
    if isinstance(value, Decorated):
        return [value.function]
    if type(value) is FunctionType:
        return _referenced(value) if locations.is_project_function(value) else []
    if type(value) in (list, tuple, dict):
        return [*(value.values() if isinstance(value, Mapping) else value)]
    is_compat = any(cls.__module__.startswith("dagmar.compat.") for cls in type(value).__mro__)
    return [*vars(value).values()] if is_compat else []


def _referenced(function: FunctionType) -> list[Any]:
    """The globals that a function names, with the attributes that it may take from modules."""
    names = _names(function.__code__)
    # A module that is not among the globals is imported in the function's body.
    values = [function.__globals__.get(name, sys.modules.get(name)) for name in names]
    modules = [value for value in values if type(value) is ModuleType]
    return values + [vars(module).get(name) for module in modules for name in names]


def _names(code: CodeType) -> set[str]:
    inner = [_names(constant) for constant in code.co_consts if isinstance(constant, CodeType)]
    return set(code.co_names).union(*inner)


# The pipelines of Magnus and runnable


def _is_compat_pipeline(value: object) -> bool:
    compat = sys.modules.get("dagmar.compat.pipeline")
    return compat is not None and issubclass(type(value), compat.Pipeline)


def _is_factory(value: Any) -> bool:
    """Whether a function takes no arguments, and names the class `Pipeline` or returns one.

    Calling a function to find out would run a step's work in the client.
    """
    if type(value) is not FunctionType or value.__code__.co_argcount > len(
        value.__defaults__ or ()
    ):
        return False
    from dagmar.compat.pipeline import Pipeline

    referenced, names = _referenced(value), _names(value.__code__)
    # These modules provide the class lazily.
    if "Pipeline" in names and not names.isdisjoint(("magnus", "runnable")):
        return True
    if "Pipeline" in names and any(it is sys.modules["dagmar"] for it in referenced):
        return True
    from dagmar.authoring.signatures import signature_of

    referenced.append(signature_of(value).return_annotation)
    return any(type(it) is type and issubclass(it, Pipeline) for it in referenced)


def _call_factory(factory: FunctionType, name: str) -> Any:
    """Calls a function up to the point where it returns or runs its pipeline."""
    from traceback import walk_tb

    runner.IMPORTING.append(factory.__module__)
    try:
        pipeline = factory()
    except runner.StopImport as stop:
        owners = [frame.f_locals.get("self") for frame, _ in walk_tb(stop.__traceback__)]
        pipeline = next(filter(_is_compat_pipeline, reversed(owners)), None)
    finally:
        runner.IMPORTING.pop()
    if not _is_compat_pipeline(pipeline):
        raise LoadError(f"{name} neither returns nor runs a `Pipeline`")
    return pipeline
