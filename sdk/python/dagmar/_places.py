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

#: A folder that steps search for modules, behind their own directory.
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
    is_installed = os.path.abspath(file).startswith(sys.prefix + os.sep)
    return relative(file) if file and not is_installed else ""


def folder() -> str:
    """The folder of the program, relative to the project. Python finds its modules there."""
    inside = os.path.dirname(program())
    return inside if program() else ""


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
    if not file:
        return name
    stem = os.path.splitext(relative(file))[0]
    if os.path.isabs(stem) or _finds(name, stem):
        return name
    return stem.replace(os.sep, ".")


def _finds(name: str, stem: str) -> bool:
    """Whether a step that imports `name` gets the file `stem`, without its suffix."""
    path = name.replace(".", os.sep)
    wanted = stem[: -len("/__init__")] if stem.endswith("/__init__") else stem
    if path == wanted:
        return True
    first = path.partition(os.sep)[0]
    is_hidden = os.path.exists(first) or os.path.exists(first + ".py")
    return os.path.join(folder(), path) == wanted and not is_hidden
