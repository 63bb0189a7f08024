"""Files and directories as values."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import PosixPath
from typing import Any, TypeVar

from dagmar.runtime.values import PATH_KEY, Encoder, Link

_Self = TypeVar("_Self", bound="DataPath")


class DataPath(Link, PosixPath):
    """A path whose content is stored with the run, so that any worker can read it."""

    #: A path would lose one of the slashes in `s3://`.
    _url: str

    def __new__(cls: type[_Self], *parts: str | os.PathLike[str]) -> _Self:
        self = super().__new__(cls, *parts)
        if len(parts) == 1 and "://" in (text := _location(parts[0])):
            self._url = text
        return self

    def __str__(self) -> str:
        return getattr(self, "_url", "") or super().__str__()

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (str(self),)

    def _encode(self, encoder: Encoder) -> Any:
        location = getattr(self, "_url", "") or os.path.abspath(self)
        return {PATH_KEY: location, "kind": self._kind()}

    def _kind(self) -> str:
        """What is on disk decides, because `directory / name` can be either."""
        is_dir = self.is_dir() if self.exists() else isinstance(self, Dir)
        return "dir" if is_dir else "file"


class File(DataPath):
    """A file that a task takes or returns. It is a `pathlib.Path`.

    Return `File(path)` to store a file. A task that takes it gets a read-only copy.
    """

    __module__ = "dagmar"


class Dir(DataPath):
    """A directory that a task takes or returns. It is a `pathlib.Path`.

    Return `Dir(path)` to store a directory. A task that takes it gets a read-only copy.
    """

    __module__ = "dagmar"

    def glob(self, pattern: str) -> Iterator[File]:  # type: ignore[override]
        """The files that match a pattern, in the order of their paths."""
        return (File(path) for path in sorted(PosixPath(self).glob(pattern)) if path.is_file())


def _location(path: str | os.PathLike[str]) -> str:
    return str(path) if isinstance(path, (str, DataPath)) else ""
