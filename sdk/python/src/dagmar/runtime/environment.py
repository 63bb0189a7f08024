"""Describes a container, or the host of an executor plugin, which the worker cannot inspect."""

from __future__ import annotations

import contextlib
import json
import os
import sys

from dagmar.runtime import tracing


def report(file: str) -> None:
    """Writes the description that the worker records with the step. Never fails the step."""
    description = {
        "os_release": _os_release(),
        "architecture": os.uname().machine,
        "version": sys.version.split()[0],
        "entries": [entry for path in sys.path for entry in _metadata_entries(path)],
    }
    with contextlib.suppress(OSError):
        os.makedirs(os.path.dirname(file), exist_ok=True)
        with open(file, "w", encoding="utf-8") as out:
            json.dump(description, out)


def _os_release() -> str:
    for path in ("/etc/os-release", "/usr/lib/os-release"):
        with contextlib.suppress(OSError), open(path, encoding="utf-8", errors="replace") as file:
            return file.read()
    return ""


def _metadata_entries(directory: str) -> list[str]:
    # The project is on the search path, and its other entries must not become inputs of the step.
    tracing.listing_of_packages(directory)
    try:
        return sorted(name for name in os.listdir(directory) if name.endswith("-info"))
    except OSError:
        return []
