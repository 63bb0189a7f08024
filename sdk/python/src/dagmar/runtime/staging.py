"""Hands the files that a step returns to its worker (`worker/files/src/returned_data.rs`)."""

from __future__ import annotations

import os
import shutil
import stat
import struct
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, BinaryIO, NamedTuple

from dagmar.runtime import attempt
from dagmar.runtime.values import PATH_KEY

#: Two changes of a file that are closer together can leave it with the same time.
_CLOCK_TICK_NS = 20_000_000
#: `PACKED_FILE_BYTES_MAX` in `common/storage/src/tree/write.rs`.
_SMALL_FILE_BYTES_MAX = 512 << 10
#: `Header` in `worker/files/src/small_files.rs`.
_SMALL_FILE_HEADER = struct.Struct("<HI?")
_BUFFER_BYTES = 256 << 10


def stage(path: str, kind: str, *, is_result: bool) -> dict[str, Any]:
    """The marker of a file or directory, at a place where nothing else changes it.

    If it `is_result`, only the worker has to be able to read it there.
    """
    if "://" in path:
        raise ValueError(f"a step cannot store the URL {path}; return it as text, or download it")
    if not os.path.exists(path):
        raise ValueError(
            f"{path} does not exist. It must exist when it is returned or yielded: write it to"
            " `dg.scratch(NAME)`, or return a `Path` if only its name is meant"
        )
    if not (os.path.isfile(path) or os.path.isdir(path)):
        raise ValueError(f"{path} is neither a regular file nor a directory")
    try:
        path.encode()
    except UnicodeEncodeError:
        raise ValueError(f"the path {path!r} is not valid UTF-8; rename it") from None
    if is_input(path):
        return {PATH_KEY: path, "kind": kind}
    if snapshots := attempt.current().snapshots:
        return snapshots.take(path, kind)
    if is_in_scratch(path):
        return {PATH_KEY: path, "kind": kind}
    return _copy(path, kind, joins_small_files=is_result and kind == "dir")


class Snapshots:
    """The copies of what a generator has yielded, since it can go on to change even its scratch."""

    def __init__(self) -> None:
        self._by_copy: dict[str, dict[str, Any]] = {}
        #: Many items may have the same large file, which is copied again only after a change.
        self._by_version: dict[frozenset[_FileVersion], dict[str, Any]] = {}

    def take(self, path: str, kind: str) -> dict[str, Any]:
        if path in self._by_copy:
            return self._by_copy[path]
        settled_before = time.time_ns() - _CLOCK_TICK_NS
        version = frozenset(_versions_in(path))
        if version in self._by_version:
            return self._by_version[version]

        marker = _copy(path, kind)
        self._by_copy[marker[PATH_KEY]] = marker
        if all(file.changed_ns < settled_before for file in version):
            self._by_version[version] = marker
        return marker


class _FileVersion(NamedTuple):
    path: str
    inode: int
    size: int
    changed_ns: int


def _versions_in(path: str) -> Iterator[_FileVersion]:
    for entry in (path, *_entries(path, follows_links=not is_in_scratch(path))):
        # A link may have no target.
        with suppress(FileNotFoundError):
            status = os.stat(entry)
            yield _FileVersion(entry, status.st_ino, status.st_size, status.st_ctime_ns)


def _entries(directory: str, *, follows_links: bool) -> Iterator[str]:
    for parent, directories, names in os.walk(directory, followlinks=follows_links):
        directories[:] = [name for name in directories if name != ".dagmar"]
        for name in directories + names:
            yield os.path.join(parent, name)


def _copy(path: str, kind: str, *, joins_small_files: bool = False) -> dict[str, Any]:
    # A hard link would not do: it changes when the file is written again.
    directory = os.path.join(attempt.private_directory("objects"), os.urandom(12).hex())
    copy, changes = os.path.join(directory, os.path.basename(path) or kind), [0]

    def copy_file(source: str, target: str) -> None:
        shutil.copy(source, target)
        changes.append(os.stat(source).st_ctime_ns)

    marker: dict[str, Any] = {PATH_KEY: copy, "kind": kind}
    os.makedirs(directory)
    try:
        if joins_small_files:
            marker["small_files"] = f"{directory}.files"
            with open(marker["small_files"], "xb", buffering=_BUFFER_BYTES) as small_files:
                changes.append(_JoinedCopy(copy, small_files).add_all(path))
        elif kind == "dir":
            ignore = shutil.ignore_patterns(".dagmar")
            # The worker keeps the links of a directory that it takes from the scratch itself.
            keeps_links = is_in_scratch(path)
            shutil.copytree(path, copy, keeps_links, ignore=ignore, copy_function=copy_file)
            if keeps_links:
                _repair_outward_links(path, copy)
        else:
            copy_file(path, copy)
    except OSError as error:
        raise ValueError(f"cannot copy {path}: {error}") from None
    times = {"began": attempt.current().began_ns, "changed": max(changes), "copied": time.time_ns()}
    return {**marker, "origin": {"path": path, **times}}


class _JoinedCopy:
    """Copies a directory, following its links. All small files go into one file.

    Creating a file costs far more than writing a few kilobytes. `target` gets only the other files,
    and the directories that are empty.
    """

    def __init__(self, target: str, small_files: BinaryIO) -> None:
        self._target = os.fsencode(target)
        self._small_files = small_files
        self._buffer = memoryview(bytearray(_SMALL_FILE_BYTES_MAX))
        self._changed_ns = 0

    def add_all(self, directory: str) -> int:
        """Returns when the last file changed."""
        os.mkdir(self._target)
        self._add_directory(os.fsencode(directory), b"")
        return self._changed_ns

    def _add_directory(self, source: bytes, prefix: bytes) -> None:
        with os.scandir(source) as listing:
            entries = [entry for entry in listing if entry.name != b".dagmar"]
        if not entries:
            os.makedirs(os.path.join(self._target, prefix), exist_ok=True)

        # In the order of a tree, so that equal directories are stored in equal packs.
        for entry in sorted(entries, key=lambda entry: entry.name):
            if entry.is_dir():
                self._add_directory(entry.path, prefix + entry.name + b"/")
            elif entry.is_file():
                self._add_file(entry.path, prefix + entry.name)
            else:
                raise OSError(f"{os.fsdecode(entry.path)} is not a regular file or a link to one")

    def _add_file(self, source: bytes, name: bytes) -> None:
        descriptor = os.open(source, os.O_RDONLY)
        try:
            size = os.readv(descriptor, [self._buffer])
            status = os.fstat(descriptor)
        finally:
            os.close(descriptor)

        if size == status.st_size:
            is_executable = status.st_mode & stat.S_IXUSR
            self._small_files.write(_SMALL_FILE_HEADER.pack(len(name), size, is_executable) + name)
            self._small_files.write(self._buffer[:size])
        else:
            target = os.path.join(self._target, name)
            os.makedirs(os.path.dirname(target), exist_ok=True)
            shutil.copy(source, target)
            status = os.stat(source)
        self._changed_ns = max(self._changed_ns, status.st_ctime_ns)


def _repair_outward_links(original: str, copy: str) -> None:
    """A relative link that leaves a directory has lost its target in a copy."""
    for link in filter(os.path.islink, _entries(copy, follows_links=False)):
        if not is_inside(os.path.realpath(link), os.path.realpath(copy)):
            target = os.path.realpath(os.path.join(original, os.path.relpath(link, copy)))
            os.remove(link)
            os.symlink(target, link)


def is_in_scratch(path: str) -> bool:
    scratch = attempt.scratch_directory()
    return bool(scratch) and is_inside(os.path.realpath(path), os.path.realpath(scratch))


def is_inside(path: str, directory: str) -> bool:
    return f"{path}/".startswith(f"{directory}/")


def is_input(path: str) -> bool:
    while path not in attempt.current().inputs and path != os.path.dirname(path):
        path = os.path.dirname(path)
    return path in attempt.current().inputs
