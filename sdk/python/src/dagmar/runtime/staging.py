"""Hands the files that a step returns to its worker (`worker/src/stages/returned_data.rs`)."""

from __future__ import annotations

import os
import shutil
import time
from typing import Any

from dagmar.runtime import attempt
from dagmar.runtime.values import PATH_KEY


def stage(path: str, kind: str) -> dict[str, Any]:
    """The marker of a file or directory, at a place where nothing else changes it."""
    if "://" in path:
        raise ValueError(f"a step cannot store the URL {path}; return it as text, or download it")
    if not os.path.exists(path):
        raise ValueError(
            f"{path} does not exist. It must exist when the function returns: write it to"
            " `dg.scratch(NAME)`, or return a `Path` if only its name is meant"
        )
    if not (os.path.isfile(path) or os.path.isdir(path)):
        raise ValueError(f"{path} is neither a regular file nor a directory")
    try:
        path.encode()
    except UnicodeEncodeError:
        raise ValueError(f"the path {path!r} is not valid UTF-8; rename it") from None
    if is_input(path) or is_in_scratch(path):
        return {PATH_KEY: path, "kind": kind}

    # A hard link would not do: it changes when the file is written again.
    directory = os.path.join(attempt.private_directory("objects"), os.urandom(12).hex())
    copy, changes = os.path.join(directory, os.path.basename(path) or kind), [0]

    def copy_file(source: str, target: str) -> None:
        shutil.copy(source, target)
        changes.append(os.stat(source).st_ctime_ns)

    os.makedirs(directory)
    try:
        if kind == "dir":
            ignore = shutil.ignore_patterns(".dagmar")
            shutil.copytree(path, copy, ignore=ignore, copy_function=copy_file)
        else:
            copy_file(path, copy)
    except OSError as error:
        raise ValueError(f"cannot copy {path}: {error}") from None
    times = {"began": attempt.current().began_ns, "changed": max(changes), "copied": time.time_ns()}
    return {PATH_KEY: copy, "kind": kind, "origin": {"path": path, **times}}


def is_in_scratch(path: str) -> bool:
    scratch = attempt.scratch_directory()
    return bool(scratch) and is_inside(os.path.realpath(path), os.path.realpath(scratch))


def is_inside(path: str, directory: str) -> bool:
    return f"{path}/".startswith(f"{directory}/")


def is_input(path: str) -> bool:
    while path not in attempt.current().inputs and path != os.path.dirname(path):
        path = os.path.dirname(path)
    return path in attempt.current().inputs
