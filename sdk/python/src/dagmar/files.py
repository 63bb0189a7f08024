"""Files and directories as values."""

from __future__ import annotations

import os
from collections.abc import Iterable
from functools import cache
from pathlib import Path, PosixPath
from typing import Any

from dagmar.runtime import attempt
from dagmar.runtime.plain_calls import PlainCall
from dagmar.runtime.values import Encoder, Link


class DataPath(Link, PosixPath):
    """A path whose content is stored with the run, so that any worker can read it."""

    def __str__(self) -> str:
        text = super().__str__()
        # A path has lost one of the slashes in `s3://`.
        scheme, separator, rest = text.partition(":/")
        return f"{scheme}://{rest}" if separator and scheme.isalnum() else text

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (str(self),)

    def _encode(self, encoder: Encoder) -> Any:
        if "://" in str(self):
            return encoder.encode_path(str(self), "dir" if isinstance(self, Dir) else "file")
        # What is on disk decides, because `directory / name` can be either.
        is_dir = os.path.isdir(self) if os.path.exists(self) else isinstance(self, Dir)
        return encoder.encode_path(os.path.abspath(self), "dir" if is_dir else "file")

    @property
    def parent(self) -> Dir:
        return Dir(os.fspath(PosixPath(self).parent))

    def relative_to(self, *other: Any, **options: Any) -> Path:  # type: ignore[override]
        """The result is a plain path, because it only names the data."""
        return PosixPath(self).relative_to(*map(PosixPath, other), **options)


class File(DataPath):
    """A file that a task takes or returns. It is a `pathlib.Path`.

    Return `File(path)` to store a file. A task that takes it gets a read-only copy.
    """

    __module__ = "dagmar"


class Dir(DataPath):
    """A directory that a task takes or returns. It is a `pathlib.Path`.

    Return `Dir(path)` to store a directory. A task that takes it gets a read-only copy. Its entries
    are listed in the order of their paths, each as a `File` or a `Dir`.
    """

    __module__ = "dagmar"

    def glob(self, pattern: str, **options: Any) -> Entries:  # type: ignore[override]
        """The entries that match a pattern."""
        return Entries.of(self._local().glob(pattern, **options))

    def rglob(self, pattern: str, **options: Any) -> Entries:  # type: ignore[override]
        """The entries that match a pattern, at any depth."""
        return Entries.of(self._local().rglob(pattern, **options))

    def iterdir(self) -> Entries:  # type: ignore[override]
        """The entries of this directory."""
        return Entries.of(self._local().iterdir())

    def _local(self) -> PosixPath:
        if "://" in str(self):
            raise ValueError(
                f"{self} can be listed only in a task, or as an argument of a pipeline"
            )
        return PosixPath(self)


class Entries(Link, list[File]):
    """A listing of a directory: a list that also supports `next`, like the listings of `Path`."""

    @classmethod
    def of(cls, paths: Iterable[Path]) -> Entries:
        entries: list[Any] = [(Dir if path.is_dir() else File)(path) for path in sorted(paths)]
        return cls(entries)

    def __next__(self) -> File:
        if not self:
            raise StopIteration
        return self.pop(0)

    def _encode(self, encoder: Encoder) -> Any:
        return encoder.encode_items(self, "entries")


def scratch(name: str | os.PathLike[str] = "") -> Path:
    """Returns a path in the private directory of this attempt, and creates its parent directories.

    The directory is removed when the attempt ends; return a `File` or a `Dir` to store a path in
    it. If the step fails, its files are kept with the run. Outside of a step, it is a temporary
    directory that lasts until the program ends.
    """
    root = attempt.scratch_directory() or _temporary_directory()
    if os.path.isabs(name) or os.pardir in Path(name).parts:
        raise ValueError(f"`dg.scratch` takes a name inside of its directory, not `{name}`")
    path = Path(root, name)
    path.parent.mkdir(parents=True, exist_ok=True)
    return path


def checkpoint_dir() -> Path:
    """Returns the directory that is saved for the next attempt of this step or item.

    It is empty in the first attempt, and discarded when the step succeeds. Outside of a step, it is
    a temporary directory, and each call of a task function gets a new one.
    """
    if directory := attempt.checkpoint_directory():
        return Path(directory)
    path = Path(_temporary_directory(), f".checkpoint-{PlainCall.current_name()}")
    path.mkdir(exist_ok=True)
    return path


@cache
def _temporary_directory() -> str:
    import atexit
    import shutil
    import tempfile

    directory = tempfile.mkdtemp(prefix="dagmar-")
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    return directory
