"""Modules that later steps of an interpreter find imported: those that the first one had loaded."""

import os
import sys

_INSTALLED = ("site-packages", "dist-packages")


def folders():
    """The folders on the search path that hold Python itself and installed packages."""
    library = os.path.dirname(os.__file__)
    return [
        path
        for path in sys.path
        if path.startswith(library) or os.path.basename(path) in _INSTALLED
    ]


def is_installed(file):
    """Whether a file belongs to an installed package."""
    return any(folder in _INSTALLED for folder in file.split(os.sep))


def note(file):
    """Writes the names of all modules from these folders and of Dagmar's to a file, unless it is
    there."""
    if not file or os.path.exists(file):
        return
    inside = tuple(folder + os.sep for folder in [*folders(), os.path.dirname(__file__)])
    modules = list(sys.modules.items())
    names = [name for name, module in modules if file_of(module).startswith(inside)]
    new = f"{file}-{os.getpid()}"
    try:
        with open(new, "w", encoding="utf-8") as text:
            # An import of `package.__main__` would run a program.
            text.write("\n".join(name for name in names if not name.endswith("__main__")))
        os.replace(new, file)
    except OSError:
        # Without this file, later steps start cold, too.
        pass


def file_of(module):
    """The file of a module; anything can stand among the modules, also what has no attributes."""
    file = getattr(module, "__dict__", {}).get("__file__")
    return file if isinstance(file, str) else ""
