"""Reports what this process has imported: a local run pins those of the project's modules, and a
run on a cluster warns about workers whose packages differ.

Finding the packages of these modules takes time, so `language/submission/src/python_packages.rs`
does that, and only for a cluster.
"""

from __future__ import annotations

import json
import os
import sys
from contextlib import suppress
from inspect import getattr_static
from types import ModuleType

from dagmar.authoring import locations
from dagmar.runtime.startup._dagmar_imports import is_library, read

#: Steps get these from their worker, or with their arguments.
_PROVIDED = ("dagmar", "cloudpickle")

#: The spec of each module and the hash of its source, as they were at the previous run.
_previous: dict[str, tuple[object, int]] = {}


def comment(includes_tools: bool) -> str:
    """The last line of a pipeline document. Tools are programs such as Jupyter and pytest."""
    report = {
        "version": sys.version.split()[0],
        "modules": _module_files(),
        "sources": _own_sources(),
        "includes_tools": includes_tools,
    }
    return f"\n# dagmar-imports: {json.dumps(report)}\n"


def warn_about_edits() -> None:
    """A script keeps the code that it has imported, but each of its runs reads the files again."""
    edited = set()
    for name, module in list(sys.modules.items()):
        file = _file_of(module)
        if not _is_own_source(file):
            continue
        with suppress(OSError):
            spec, digest = getattr_static(module, "__spec__", None), hash(read(file))
            old_spec, old_digest = _previous.get(name, (spec, digest))
            _previous[name] = spec, digest
            # `importlib.reload` replaces the spec, and shows that the program wants the edit.
            if spec is old_spec and digest != old_digest:
                edited.add(locations.relative(file))

    if edited:
        print(
            f"warning: {', '.join(sorted(edited))} changed while this program was running; this run"
            " uses the edit, but the program's earlier runs did not",
            file=sys.stderr,
        )


def _module_files() -> dict[str, list[str]]:
    """The files of the outermost modules, by the directory from which they were imported."""
    names = list(sys.modules)
    # Earlier modules belong to the start of the interpreter, such as those of `.pth` files.
    first = names.index("site") if "site" in names else 0
    files = {name: _file_of(sys.modules.get(name)) for name in names}
    found: dict[str, list[str]] = {}
    for name in names[first:]:
        file = files[name]
        # A namespace package has no file, and its parts can come from several packages.
        if not file or files.get(name.rpartition(".")[0]) or name.partition(".")[0] in _PROVIDED:
            continue
        depth = name.count(".") + (2 if os.path.basename(file).startswith("__init__.") else 1)
        directory, *parts = file.rsplit(os.sep, depth)
        found.setdefault(directory, []).append(os.sep.join(parts))
    return found


def _own_sources() -> list[str]:
    """The real paths of the modules that are not installed."""
    files = map(_file_of, list(sys.modules.values()))
    return [os.path.realpath(it) for it in files if _is_own_source(it)]


def _is_own_source(file: str) -> bool:
    return file.endswith(".py") and not is_library(file)


def _file_of(module: object) -> str:
    if not issubclass(type(module), ModuleType):
        return ""
    # Ordinary access to an attribute would load a lazy module.
    file = object.__getattribute__(module, "__dict__").get("__file__")
    return file if isinstance(file, str) else ""
