"""The files that a step has left open for writing."""

from __future__ import annotations

import gc
import os
import stat

# The base of all file classes, including those written in C, without the cost of an ABC.
from _io import _IOBase
from _weakref import ref
from contextlib import suppress

from dagmar.runtime import stacks


def writable_descriptors() -> dict[int, str]:
    """What each of them refers to: a path, or text such as `pipe:[7]`."""
    found = {}
    for fd in os.listdir("/proc/self/fd"):
        link = f"/proc/self/fd/{fd}"
        # The descriptor of the listing is gone by now. A link has its descriptor's access mode.
        with suppress(FileNotFoundError):
            if os.lstat(link).st_mode & stat.S_IWUSR:
                target = os.readlink(link)
                if stacks.FILE_PREFIX not in target:
                    found[int(fd)] = target
    return found


def is_writable(file: _IOBase) -> bool:
    try:
        return not file.closed and file.writable()
    except Exception:
        # The file is detached from its buffer.
        return False


class Flusher:
    """Writes out the buffers of open files in a process that outlives its steps."""

    def __init__(self) -> None:
        self._paths: dict[int, str] = {}
        self._files: list[ref[_IOBase]] = []

    def flush(self) -> None:
        descriptors = writable_descriptors().items()
        paths = {fd: path for fd, path in descriptors if os.path.isfile(path)}
        if not paths:
            return
        files = [file for reference in self._files if (file := reference()) and is_writable(file)]
        # Only then, because a search of all objects takes longer than a short call.
        if paths != self._paths or len(files) != len(self._files):
            objects = (value for value in gc.get_objects() if issubclass(type(value), _IOBase))
            files = [file for file in objects if is_writable(file) and _descriptor(file) in paths]
            self._paths, self._files = paths, list(map(ref, files))
        for file in files:
            file.flush()


def _descriptor(file: _IOBase) -> int | None:
    try:
        return file.fileno()
    except Exception:
        return None
