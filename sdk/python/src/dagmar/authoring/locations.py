"""Locates things in the user's program: source lines, import paths and the module search path."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from functools import cache, lru_cache
from types import FunctionType, ModuleType
from typing import Any

from dagmar.authoring import project
from dagmar.errors import PipelineError
from dagmar.runtime.tracing import IS_TRACED

#: The directories that steps search for modules, after their working directory.
SEARCH_PATH_VARIABLE = "DAGMAR_PYTHONPATH"

#: The type of the event that carries the return values of an asynchronous generator.
END_TYPE_VARIABLE = "STREAM_END_TYPE"

#: The document key that gives the compiler the `FILE:LINE` of a definition.
LOCATION_KEY = "x-written-at"

#: Stands for the script's directory if the CLI has loaded a program from outside the project.
loaded_from = ""

_PACKAGE_PREFIX = os.path.dirname(os.path.dirname(os.path.abspath(__file__))) + os.sep


def caller() -> tuple[str, int]:
    """The file and line of the user's code that called the current constructor."""
    frame = sys._getframe(2)
    while frame.f_code.co_filename.startswith(_PACKAGE_PREFIX) and frame.f_back is not None:
        frame = frame.f_back
    return frame.f_code.co_filename, frame.f_lineno


def calling_line() -> str:
    """`FILE:LINE` of the code that has called into this package."""
    frame = sys._getframe(1)
    while frame.f_back is not None and (
        is_sdk_code(frame.f_code.co_filename) or frame.f_globals.get("__name__") == "contextlib"
    ):
        frame = frame.f_back
    return _line_seen_from(os.getcwd(), frame.f_code.co_filename, frame.f_lineno)


@lru_cache(maxsize=256)
def _line_seen_from(working_directory: str, file: str, number: int) -> str:
    """A loop adds many steps from one line."""
    return line(file, number)


def definition_line(function: Any) -> str:
    code = getattr(function, "__code__", None)
    return line(code.co_filename, code.co_firstlineno) if code else calling_line()


def line(file: str, number: int) -> str:
    return f"{file if file.startswith('<') else relative(file)}:{number}"


def is_sdk_code(file: str) -> bool:
    return file.startswith(_PACKAGE_PREFIX)


def is_user_code(file: str) -> bool:
    return not (is_sdk_code(file) or file.startswith("<frozen ") or _is_installed(file))


def project_directories() -> list[str]:
    """The root of the project, followed by other directories that have the program's own code."""
    if "DAGMAR_FENCE" not in os.environ:
        script_directory = loaded_from or os.path.dirname(main_script())
        return [_root_above(os.getcwd()), os.path.abspath(script_directory)]
    # In a step, a search for the root would make the directories above inputs of its trace.
    start = os.environ.get("PWD") or os.getcwd()
    paths = os.environ.get(SEARCH_PATH_VARIABLE, "").split(os.pathsep)
    directories = [os.path.normpath(os.path.join(start, path)) for path in paths]
    above = [directory for directory in directories if start.startswith(directory + os.sep)]
    return [min([start, *above], key=len), *directories]


_root_above = lru_cache(maxsize=16)(project.root)


def is_project_code(file: str) -> bool:
    """Unlike `is_user_code`, this is false for a library in a directory of `PYTHONPATH`."""
    if not is_user_code(file):
        return False
    prefixes = tuple(os.path.join(directory, "") for directory in project_directories())
    return os.path.abspath(file).startswith(prefixes) or os.path.realpath(file).startswith(prefixes)


def is_project_module(value: object) -> bool:
    if type(value) is not ModuleType:
        return False
    file = vars(value).get("__file__")
    if file is None:
        # This is built in, or a namespace package, whose modules decide for themselves.
        return "__path__" in vars(value)
    return is_project_code(file)


def is_project_function(function: FunctionType) -> bool:
    file = function.__globals__.get("__file__")
    # The function of a notebook has no module file.
    return is_project_code(file) if file else is_user_code(function.__code__.co_filename)


def find_by_name(definition: Any) -> Any:
    """What the module of a function or class has under its name; None if it has nothing."""
    found: Any = sys.modules.get(getattr(definition, "__module__", None) or "")
    for part in getattr(definition, "__qualname__", "").split("."):
        found = getattr(found, part, None)
    return found


def external_root(module: str) -> str:
    """The directory from which a module was imported, if that is outside the working directory.

    This is where the code is if a notebook or a test runs in a subdirectory.
    """
    file = getattr(sys.modules.get(module), "__file__", None)
    if not file or module == "__main__" or not is_user_code(file):
        return ""
    root = os.path.abspath(file).removesuffix(f"{os.sep}__init__.py")
    for _ in module.split("."):
        root = os.path.dirname(root)
    return project.portable(root) if os.path.isabs(relative(file)) else ""


class Located:
    """An object that remembers where the user's program defined it."""

    _location: tuple[str, int]

    @property
    def line(self) -> str:
        """`FILE:LINE`. Computed on demand, because steps that import the program never need it."""
        file, number = self._location
        return f"{relative(file)}:{number}"


def main_script() -> str:
    """The script that Python was started with; "" in a notebook or REPL."""
    file = getattr(sys.modules.get("__main__"), "__file__", None) or ""
    # An installed script, such as a test runner, is not the user's program.
    return relative(file) if file and is_user_code(file) else ""


def script_module() -> str:
    """The name under which steps import the script that Python was started with; "" if none."""
    main = sys.modules.get("__main__")
    if main is None or not main_script() or is_sdk_code(os.path.abspath(main.__file__ or "")):
        return ""
    try:
        return _module_name(main, "")
    except PipelineError:
        return ""


def relative(file: str) -> str:
    """The path relative to the working directory if it is inside, and absolute otherwise."""
    start = os.getcwd() + os.sep
    path = os.path.abspath(file)
    if not path.startswith(start):
        # `getcwd` resolves symbolic links, but the file's path may contain some.
        path = os.path.join(os.path.realpath(os.path.dirname(path)), os.path.basename(path))
    return path.removeprefix(start)


def _is_installed(path: str) -> bool:
    """Whether a path belongs to Python or its packages.

    These can be inside the project, and the project can be inside Python's prefix.
    """
    path, start = os.path.abspath(path) + os.sep, os.getcwd() + os.sep
    roots = [p for p in (sys.prefix, sys.base_prefix) if not start.startswith(p + os.sep)]
    roots += [os.path.dirname(os.__file__), os.path.join(sys.prefix, "bin")]
    is_package = "/site-packages/" in path or "/dist-packages/" in path
    return is_package or any(path.startswith(root + os.sep) for root in roots)


def search_path() -> list[str]:
    """The directories that this program imports its own modules from, such as `src`.

    These are the script's directory and the entries of `sys.path` inside the project. If some must
    come after the installed packages, an empty entry marks the position of those packages.
    """
    script_dir = project.portable(loaded_from or os.path.dirname(main_script()))
    sdk_dir = project.portable(relative(os.path.join(_PACKAGE_PREFIX, os.pardir)))
    installed: list[str] = []
    before, after = [], []
    # An editable install can provide the packages at the root without an entry in `sys.path`.
    paths = [path for path in (*sys.path, project.root()) if isinstance(path, str)]
    for path in filter(os.path.isdir, paths):
        if _is_installed(path):
            installed.append(path)
            continue
        directory = project.portable(relative(path))
        is_own = not os.path.isabs(directory) and directory not in (os.curdir, sdk_dir)
        if directory == script_dir or is_own:
            # Prefer the front: a worker may have an older version of the project installed.
            if _would_shadow(directory, installed):
                after.append(directory)
            else:
                before.append(directory)
    before = list(filter(None, [*before, script_dir]))
    # The path is in the cache key. `python FILE` searches the script's package first, whereas
    # `python -m` and `dagmar run` do not, so use their order unless it changes an import.
    if script_dir and _is_package(script_dir):
        others = [path for path in before if path != script_dir]
        if not _would_shadow(script_dir, [os.path.abspath(path) for path in others]):
            before = [*others, script_dir]
    return list(dict.fromkeys([*before, "", *after] if after else before))


def _is_package(directory: str) -> bool:
    return os.path.isfile(os.path.join(directory, "__init__.py"))


def import_root(path: str) -> tuple[str, str]:
    """The directory above all packages that contain a file, and its module name from there."""
    root, name = os.path.split(os.path.splitext(path)[0])
    parts = [] if name == "__init__" else [name]
    # Steps get only the project, so a package around it does not count.
    while root != os.getcwd() and _is_package(root) and root != project.root():
        root, package = os.path.split(root)
        parts.insert(0, package)
    return root, ".".join(parts)


def _would_shadow(directory: str, others: list[str]) -> bool:
    """Whether a directory has a module that one of the `others` also has."""
    from importlib.machinery import PathFinder

    # A step imports the program only for its functions, and must not depend on this listing.
    if not others or IS_TRACED:
        return False
    names = {name.partition(".")[0] for name in os.listdir(directory)}
    return any(PathFinder.find_spec(name, others) for name in names - {"", "__pycache__"})


def with_search_path(keys: dict[str, Any], paths: Sequence[str] | None = None) -> dict[str, Any]:
    """Adds the variable that lets a pipeline or step import the modules of this program."""
    paths = search_path() if paths is None else paths
    if isinstance(keys.get("working_dir"), str):
        start = os.path.realpath(keys["working_dir"])
        paths = [os.path.relpath(p, start) if p and p[0] != "/" else p for p in [".", *paths]]
    env = {SEARCH_PATH_VARIABLE: os.pathsep.join(paths), **keys.get("env", {})}
    return {**keys, "env": env} if paths else keys


def import_path(function: Any) -> str:
    """The `module:function` path that steps import a function by."""
    return function if isinstance(function, str) else _import_path(function)


# Cached because many steps can share one function.
@cache
def _import_path(function: Any) -> str:
    name = getattr(function, "__qualname__", None)
    module = sys.modules.get(getattr(function, "__module__", None) or "")
    owner = getattr(function, "__self__", None)
    if name and isinstance(owner, type):
        # The qualified name of an inherited method refers to the base class.
        name = f"{owner.__qualname__}.{function.__name__}"
        module = sys.modules.get(owner.__module__)
    if name is None or module is None:
        raise PipelineError(f"{function!r} is not a named function, so a step cannot import it")
    if name.endswith("<lambda>"):
        raise PipelineError("a step cannot import a lambda; define the function with `def`")
    if "<locals>" in name:
        inner, outer = name.rpartition(".")[2], name.partition(".")[0]
        raise PipelineError(
            f"`{inner}` is defined inside `{outer}`, so a step cannot import it; move it to the top"
            " level of its module"
        )
    if not isinstance(getattr(function, "__self__", module), (type, ModuleType)):
        raise PipelineError(f"`{name}` is bound to an instance, so a step cannot import it")
    if _has_different_wrappers(function, module, name):
        raise PipelineError(
            f"a step that imports `{name}` would get different wrappers than this function has;"
            " apply the decorator with `@`, or assign the wrapped function to a top-level name and"
            ' pass the string "module:name"'
        )
    return f"{_module_name(module, name)}:{name}"


def unwrap_task(value: Any) -> Any:
    """The function that `@task` has decorated; any other value unchanged."""
    # A wrapper around a task has copies of its attributes, so check the class.
    return value.dagmar_function if hasattr(type(value), "dagmar_function") else value


def _has_different_wrappers(function: Any, module: ModuleType, name: str) -> bool:
    """Whether `name` resolves to the same function with different wrappers.

    Resolving to something else is fine: while a decorator runs, the name is unbound or still refers
    to an earlier definition.
    """
    found: Any = module
    for part in name.split("."):
        found = getattr(found, part, None)
    if found is None or unwrap_task(found) == unwrap_task(function):
        return False
    from inspect import unwrap

    return bool(unwrap(found) == unwrap(function))


def _module_name(module: ModuleType, function: str) -> str:
    """The name that steps import a module by."""
    file = getattr(module, "__file__", None)
    spec = getattr(module, "__spec__", None)
    name = module.__name__
    if name == "__main__":
        if not file:
            raise PipelineError(
                f"`{function}` is defined in a notebook or an interactive session, so a step cannot"
                " import it; move it to a file such as `steps.py`, and import it from there"
            )
        # The spec exists if Python was started with `-m package.module`.
        name = spec.name if spec else _script_name(file)
    if not file or _is_installed(file):
        return name
    stem = os.path.splitext(relative(file))[0].removesuffix("/__init__")
    if "." not in os.path.basename(stem) and (os.path.isabs(stem) or _resolves_to(name, stem)):
        return name
    if "." in stem:
        raise PipelineError(
            f"a step cannot import `{function}` because the path {relative(file)} contains a dot;"
            " use `_` instead"
        )
    return stem.replace(os.sep, ".")


def _script_name(file: str) -> str:
    """The name that `dagmar run` would give a script if steps can import that, or else its own."""
    stem = os.path.splitext(relative(file))[0]
    own, (_, qualified) = os.path.basename(stem), import_root(os.path.abspath(file))
    return qualified if qualified != own and _resolves_to(qualified, stem) else own


def _resolves_to(name: str, stem: str) -> bool:
    """Whether importing `name` in a step finds the module at `stem`, a path without a suffix."""
    path = name.replace(".", os.sep)
    if path == stem:
        return True
    for directory in ["", *search_path()]:
        if os.path.join(directory, path) == stem:
            return True
        top = os.path.join(directory, name.partition(".")[0])
        if os.path.exists(top + ".py") or os.path.exists(os.path.join(top, "__init__.py")):
            break
    return False
