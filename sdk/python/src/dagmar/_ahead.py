"""Modules that later steps of an interpreter find imported: those that the first one had loaded."""

import marshal
import os
import sys
import time

_INSTALLED = ("site-packages", "dist-packages")

#: The most text of the project that is compiled ahead; meanwhile steps start cold.
_SOURCES_BYTES_MAX = 256 << 10

#: `CLOCK_REALTIME_COARSE`, from which files get their times. The usual clock is ahead of this one.
_CLOCK_OF_FILES = 5

#: A time before this process ran any code of the user.
_BEGAN_NS = time.clock_gettime_ns(_CLOCK_OF_FILES) if sys.platform == "linux" else 0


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
    """Writes the names of all modules from these folders and of Dagmar's, and the texts of the
    others, to a file."""
    inside = tuple(folder + os.sep for folder in [*folders(), os.path.dirname(__file__)])
    # An import of `package.__main__` would run a program.
    modules = list(sys.modules.items())
    paths = {name: file_of(module) for name, module in modules if not name.endswith("__main__")}
    names = [name for name, path in paths.items() if path.startswith(inside)]
    own = {name: path for name, path in paths.items() if not path.startswith(inside)}
    # A module that the step has written can hold its secrets.
    texts = sources({name: path for name, path in own.items() if not is_new(path)})
    new = f"{file}-{os.getpid()}"
    try:
        with open(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as noted:
            marshal.dump((names, texts), noted)
        os.replace(new, file)
    except (OSError, ValueError):
        # Without this file, later steps start cold, too.
        pass


def read(file):
    """The names and the texts that `note` has written."""
    with open(file, "rb") as noted:
        return marshal.loads(noted.read())


def sources(paths):
    """The texts of the modules at these paths by name, as far as there is room."""
    found, room = {}, _SOURCES_BYTES_MAX
    for name, path in paths.items():
        try:
            if path.endswith(".py") and os.path.getsize(path) <= room:
                with open(path, "rb") as file:
                    found[name] = file.read()
                room -= len(found[name])
        except OSError:
            pass
    return found


def is_new(path):
    """Whether a file or a folder has changed since this process began."""
    try:
        return os.stat(path).st_ctime_ns >= _BEGAN_NS
    except OSError:
        return False


def file_of(module):
    """The file of a module; anything can stand among the modules, also what has no attributes."""
    file = getattr(module, "__dict__", {}).get("__file__")
    return file if isinstance(file, str) else ""
