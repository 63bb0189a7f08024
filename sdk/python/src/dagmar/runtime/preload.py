"""The preload file: the modules that the first step imported, recorded for the fork server."""

from __future__ import annotations

import contextlib
import marshal
import os
import sys
import time

PACKAGE_DIR = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))

_SITE_DIRS = ("site-packages", "dist-packages")

#: Limits the project source to precompile, because steps start cold in the meantime.
_MAX_SOURCE_BYTES = 256 << 10

#: The clock that file timestamps come from. The regular clock runs ahead of it.
_CLOCK_REALTIME_COARSE = 5

#: A time before this process ran any user code.
_STARTED_NS = time.clock_gettime_ns(_CLOCK_REALTIME_COARSE) if sys.platform == "linux" else 0


def library_dirs() -> list[str]:
    """The entries of the search path that hold the standard library and installed packages."""
    stdlib = os.path.dirname(os.__file__)
    return [
        path for path in sys.path if path.startswith(stdlib) or os.path.basename(path) in _SITE_DIRS
    ]


def library_prefixes() -> tuple[str, ...]:
    """The path prefixes of all modules that are not part of the user's project."""
    return tuple(directory + os.sep for directory in [*library_dirs(), PACKAGE_DIR])


def is_installed(file: str) -> bool:
    """Whether a file belongs to an installed package."""
    return any(part in _SITE_DIRS for part in file.split(os.sep))


def write(file: str) -> None:
    """Records the names of the loaded library modules and the source of the project's modules."""
    prefixes = library_prefixes()
    # Importing `package.__main__` would run a program.
    paths = {
        name: module_file(module)
        for name, module in list(sys.modules.items())
        if not name.endswith("__main__")
    }
    names = [name for name, path in paths.items() if path.startswith(prefixes)]
    project = {name: path for name, path in paths.items() if not path.startswith(prefixes)}
    # A module that the step generated can contain its secrets.
    sources = read_sources({name: path for name, path in project.items() if not is_modified(path)})
    temporary = f"{file}-{os.getpid()}"
    # Without the file, later steps start cold too.
    with contextlib.suppress(OSError, ValueError):
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as out:
            marshal.dump((names, sources), out)
        os.replace(temporary, file)


def read(file: str) -> tuple[list[str], dict[str, bytes]]:
    """The names and sources that `write` recorded."""
    with open(file, "rb") as recorded:
        names, sources = marshal.loads(recorded.read())
    return names, sources


def read_sources(paths: dict[str, str]) -> dict[str, bytes]:
    """The source of each module by name, up to the size limit."""
    sources, budget = {}, _MAX_SOURCE_BYTES
    for name, path in paths.items():
        with contextlib.suppress(OSError):
            if path.endswith(".py") and os.path.getsize(path) <= budget:
                with open(path, "rb") as file:
                    sources[name] = file.read()
                budget -= len(sources[name])
    return sources


def is_modified(path: str) -> bool:
    """Whether a file or directory has changed since this process started."""
    try:
        return os.stat(path).st_ctime_ns >= _STARTED_NS
    except OSError:
        return False


def module_file(module: object) -> str:
    """The file of a module, or "". `sys.modules` can hold any object, even without attributes."""
    file = getattr(module, "__dict__", {}).get("__file__")
    return file if isinstance(file, str) else ""
