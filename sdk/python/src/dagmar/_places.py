"""Where things stand in a program: the import paths of functions, and the lines of definitions."""

from __future__ import annotations

import os
import sys
from functools import lru_cache

from dagmar._errors import PipelineError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import ModuleType
    from typing import Any

#: The folders that steps search for modules, behind their own directory.
VARIABLE = "DAGMAR_PYTHONPATH"

#: The type of the event that holds the returned values of an asynchronous generator.
END_TYPE = "STREAM_END_TYPE"

_HERE = os.path.dirname(os.path.abspath(__file__)) + os.sep


def here() -> tuple[str, int]:
    """The file and the line of the user's program that has called a constructor."""
    frame = sys._getframe(2)
    while frame.f_code.co_filename.startswith(_HERE) and frame.f_back is not None:
        frame = frame.f_back
    return frame.f_code.co_filename, frame.f_lineno


class Placed:
    """Something that a line of the user's program defines."""

    _place: tuple[str, int]

    @property
    def line(self) -> str:
        """The line as `FILE:LINE`. Steps import programs and never ask, so this is not kept."""
        file, number = self._place
        return f"{relative(file)}:{number}"


def relative(file: str) -> str:
    """A path as people write it in the current directory."""
    project = os.getcwd() + os.sep
    path = os.path.abspath(file)
    if not path.startswith(project):
        # The way to the file may lead through a link, that to the current directory does not.
        path = os.path.join(os.path.realpath(os.path.dirname(path)), os.path.basename(path))
    return path[len(project) :] if path.startswith(project) else path


def program() -> str:
    """The file that Python was started with; empty in a notebook or an interactive session."""
    file = getattr(sys.modules.get("__main__"), "__file__", None) or ""
    # An installed program, such as a runner of tests, is not the user's.
    return relative(file) if file and not _is_installed(file) else ""


def _is_installed(path: str) -> bool:
    """Whether a path belongs to Python or to its packages. These can lie inside of the project, and
    the project inside of the folder of Python."""
    path, project = os.path.abspath(path) + os.sep, os.getcwd() + os.sep
    homes = [one for one in (sys.prefix, sys.base_prefix) if not project.startswith(one + os.sep)]
    homes += [os.path.dirname(os.__file__), os.path.join(sys.prefix, "bin")]
    is_package = "/site-packages/" in path or "/dist-packages/" in path
    return is_package or any(path.startswith(home + os.sep) for home in homes)


def _folders() -> list[str]:
    """The folders in which this program finds its own modules, such as `src`: those inside of the
    project by their relative paths, and that of the program itself. An empty entry stands for the
    installed modules, if a folder has to come behind them."""
    beside, ours = os.path.dirname(program()), relative(os.path.join(_HERE, os.pardir))
    installed: list[str] = []
    first, last = [], []
    for path in filter(os.path.isdir, [path for path in sys.path if isinstance(path, str)]):
        folder = relative(path)
        if _is_installed(path):
            installed.append(path)
        elif folder == beside or not os.path.isabs(folder) and folder != ours:
            # First if possible: a worker may have an older version of the project installed.
            if _hides(folder, installed):
                last.append(folder)
            else:
                first.append(folder)
    first = list(filter(None, [*first, beside]))
    return list(dict.fromkeys([*first, "", *last] if last else first))


def _hides(folder: str, installed: list[str]) -> bool:
    """Whether a folder has a module that one of the others has, too."""
    from importlib.machinery import PathFinder

    names = {name.partition(".")[0] for name in os.listdir(folder) if installed}
    return any(PathFinder.find_spec(name, installed) for name in names - {"", "__pycache__"})


def with_folders(keys: dict[str, Any]) -> dict[str, Any]:
    """The keys of a pipeline or a step, with the variable that leads from its working directory to
    the modules of this program."""
    found = _folders()
    if isinstance(keys.get("working_dir"), str):
        start, found = os.path.realpath(keys["working_dir"]), [".", *found]
        found = [os.path.relpath(one, start) if one and one[0] != "/" else one for one in found]
    env = {VARIABLE: os.pathsep.join(found), **keys.get("env", {})}
    return {**keys, "env": env} if found else keys


def of_function(function: Any) -> str:
    """The path `module:function` by which steps import a function."""
    return function if isinstance(function, str) else _path_of(function)


# Many steps can call one function.
@lru_cache(maxsize=None)
def _path_of(function: Any) -> str:
    name = getattr(function, "__qualname__", None)
    module = sys.modules.get(getattr(function, "__module__", None) or "")
    owner = getattr(function, "__self__", None)
    if name and isinstance(owner, type):
        # The name of an inherited method is that in the base class.
        name = f"{owner.__qualname__}.{function.__name__}"
        module = sys.modules.get(owner.__module__)
    if name is None or module is None:
        raise PipelineError(
            f"{function!r} is no function with a name, so no other process can import it"
        )
    if name.endswith("<lambda>"):
        raise PipelineError(
            "a lambda has no name by which another process could import it; write it with `def`"
        )
    if "<locals>" in name:
        inner, outer = name.rpartition(".")[2], name.partition(".")[0]
        raise PipelineError(
            f"`{inner}` is defined inside of `{outer}`, where no other process can import it; move"
            " it to the top level of its file"
        )
    if not isinstance(getattr(function, "__self__", module), (type, type(sys))):
        raise PipelineError(f"`{name}` belongs to an object, which other processes do not have")
    if _is_wrapped_otherwise(function, module, name):
        raise PipelineError(
            f"another process that imports `{name}` gets other wrappers than this function has;"
            " write the decorator with `@`, or give the wrapped function a name at the top level"
            ' of a file, and pass the text "module:name"'
        )
    return f"{_of_module(module, name)}:{name}"


def function_of(found: Any) -> Any:
    """The function of a step that `@task` has made; anything else as it is."""
    # A wrapper around a step has copies of its attributes, but is of another class.
    return found.dagmar_function if hasattr(type(found), "dagmar_function") else found


def _is_wrapped_otherwise(function: Any, module: ModuleType, name: str) -> bool:
    """Whether a name leads to the same function within other wrappers. While a decorator runs, the
    name leads nowhere or to an earlier definition, so not every other object is a mistake."""
    found: Any = module
    for part in name.split("."):
        found = getattr(found, part, None)
    if found is None or function_of(found) == function_of(function):
        return False
    from inspect import unwrap

    return bool(unwrap(found) == unwrap(function))


def _of_module(module: ModuleType, function: str) -> str:
    """The name under which steps import a module."""
    file = getattr(module, "__file__", None)
    spec = getattr(module, "__spec__", None)
    name = module.__name__
    if name == "__main__":
        if not file:
            raise PipelineError(
                f"`{function}` is defined in a notebook or an interactive session, where no other"
                " process can import it; write it to a file, such as `steps.py`, and import it"
            )
        # Started with `python -m package.module`, it has a name of its own.
        name = spec.name if spec else os.path.splitext(os.path.basename(file))[0]
    if not file or _is_installed(file):
        return name
    stem = os.path.splitext(relative(file))[0].removesuffix("/__init__")
    if "." not in os.path.basename(stem) and (os.path.isabs(stem) or _finds(name, stem)):
        return name
    if "." in stem:
        raise PipelineError(
            f"no other process can import `{function}`, since the path {relative(file)} has a dot"
            " in a name; write `_` instead"
        )
    return stem.replace(os.sep, ".")


def _finds(name: str, stem: str) -> bool:
    """Whether a step that imports `name` gets the module `stem`: a path without its suffix."""
    path = name.replace(".", os.sep)
    if path == stem:
        return True
    for folder in ["", *_folders()]:
        if os.path.join(folder, path) == stem:
            return True
        first = os.path.join(folder, name.partition(".")[0])
        if os.path.exists(first + ".py") or os.path.exists(os.path.join(first, "__init__.py")):
            break
    return False
