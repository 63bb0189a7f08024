"""Tells the standard library and installed packages from the modules of the project."""

from __future__ import annotations

import os
import sys

PACKAGE_DIR = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))

_SITE_DIRS = ("site-packages", "dist-packages")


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


def module_file(module: object) -> str:
    """The file of a module, or "". `sys.modules` can hold any object, even without attributes."""
    try:
        # A regular lookup would make a lazy module load itself.
        file = object.__getattribute__(module, "__dict__").get("__file__")
    except AttributeError:
        return ""
    return file if isinstance(file, str) else ""


def native_code_size() -> bytes:
    """The size of the code of all loaded libraries, as the kernel prints it."""
    with open(b"/proc/self/status", "rb", buffering=0) as status:
        return status.read().partition(b"\nVmLib:")[2].partition(b"\n")[0]
