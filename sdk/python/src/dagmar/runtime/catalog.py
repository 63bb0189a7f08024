"""Gets and puts catalog files on behalf of a running step."""

from __future__ import annotations

import contextlib
import os
import re
from typing import Any, BinaryIO

from dagmar.runtime import data, outputs, tracing

#: Directories that patterns never match.
_EXCLUDED = (".dagmar", ".git")
_COPY_BYTES = 1 << 20
_WILDCARD = re.compile(r"[*?\[]")
#: Characters in file names that the worker would interpret as pattern syntax.
_PATTERN_SYNTAX = re.compile(r"[*?\[{]")


def put(name: str) -> bool:
    """Puts a file, a directory or the matches of a pattern. Returns false if nothing matches."""
    path = os.path.relpath(name)
    files = _find(".", path)
    if path.startswith(os.pardir) or (not files and not os.path.isdir(path)):
        return False
    pattern = _PATTERN_SYNTAX.sub(r"[\g<0>]", path) if files == [path] else path
    outputs.append([outputs.record("put", "file", pattern)])
    if "DAGMAR_OUTPUT" in os.environ:
        for file in files:
            _link(file, os.path.join(data.private_directory("put"), file))
    return True


def get(name: str, folder: str) -> list[str]:
    """Copies the files that match `name` to their own paths or into `folder`. Returns the paths."""
    name = os.path.normpath(name)
    # Inside `folder`, a file keeps the part of its path after the pattern's fixed prefix.
    wildcard = _WILDCARD.search(name)
    base = os.path.dirname(name[: wildcard.start()] if wildcard else name)

    def target_of(path: str) -> str:
        return os.path.join(folder, os.path.relpath(path, base or ".")) if folder else path

    def receive(reply: dict[str, Any], file: BinaryIO) -> str:
        target = target_of(data.path_in(reply))
        _copy(file, target, reply["is_executable"])
        return target

    tracing.artifacts(name)
    if data.has_worker() and (targets := data.request("artifacts", name, receive)):
        return targets
    # The step has declared these files, or has written them itself.
    paths = _find(".", name)
    for path in paths:
        target = target_of(path)
        if not (os.path.exists(target) and os.path.samefile(path, target)):
            with open(path, "rb") as file:
                _copy(file, target, os.access(path, os.X_OK))
    return [target_of(path) for path in paths]


def destination(name: str, folder: str) -> str:
    """The path that `get` copies a file or directory to."""
    name = os.path.normpath(name)
    return os.path.join(folder, os.path.basename(name)) if folder else name


def is_pattern(name: str) -> bool:
    return _WILDCARD.search(name) is not None


def _find(root: str, name: str) -> list[str]:
    """The files under `root` that a file name, a directory name or a pattern matches."""
    if os.path.isfile(os.path.join(root, name)):
        return [name]
    if os.path.isabs(name) or name.startswith(os.pardir):
        return []
    if not is_pattern(name):
        name = os.path.join(name, "**", "*")
    from pathlib import Path

    paths = (path.relative_to(root) for path in Path(root).glob(name) if path.is_file())
    return sorted(str(path) for path in paths if set(_EXCLUDED).isdisjoint(path.parts))


def _link(file: str, link: str) -> None:
    """Preserves a file that the step might delete before it ends."""
    os.makedirs(os.path.dirname(link), exist_ok=True)
    # A file on another file system cannot be linked; the step must then leave it in place.
    with contextlib.suppress(OSError):
        if os.path.exists(link):
            os.remove(link)
        os.link(file, link)


def _copy(source: BinaryIO, target: str, is_executable: bool) -> None:
    # Imported lazily: `shutil` loads six native libraries, which slows down every fork.
    from shutil import copyfileobj

    directory = os.path.dirname(target) or "."
    os.makedirs(directory, exist_ok=True)
    # The rename keeps concurrent steps from reading a partial file.
    temporary = os.path.join(directory, f".{os.urandom(8).hex()}.new")
    flags, mode = os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o777 if is_executable else 0o666
    with open(os.open(temporary, flags, mode), "wb") as copy:
        copyfileobj(source, copy, _COPY_BYTES)
    os.replace(temporary, target)
