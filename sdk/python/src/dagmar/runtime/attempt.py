"""What the runtime knows about the attempt that this process is executing."""

from __future__ import annotations

import os
import time
from typing import TYPE_CHECKING, Final

from dagmar.runtime.item_local import ItemLocal

if TYPE_CHECKING:
    from dagmar.runtime.staging import Snapshots

#: The policies for converting values (`ValueConversion` in `common/types/src/graph/task.rs`).
ALL: Final = "all"
TEXT: Final = "text"
NONE: Final = "none"

#: Outside of a function or notebook, such as in the script of a shell step, values are JSON.
conversion: str = ALL
#: The worker gives all steps but functions the views of objects as parameters.
is_function = False
#: Whether the function has started this process itself (see `relaunch`).
is_relaunched = False


class Attempt:
    """What differs between the attempts that one process runs at the same time."""

    def __init__(self) -> None:
        #: Under `TEXT`: the parameters whose values Python code has returned.
        self.python_values: list[str] = []
        self.began_ns = 0
        #: The files and directories that the worker has provided.
        self.inputs: set[str] = set()
        #: Set for a generator whose files are stored only when it has ended.
        self.snapshots: Snapshots | None = None


current = ItemLocal(Attempt).get


def begin(words: list[str], *, function: bool) -> list[tuple[str, str]]:
    """Reads `CONVERSION [NAME ...] [NAME=KIND ...]`, and returns the names with their kinds."""
    global conversion, is_function
    conversion, *names = words
    is_function = function

    attempt = current()
    attempt.python_values = [name for name in names if "=" not in name]
    attempt.began_ns = time.time_ns()
    attempt.inputs = set()
    attempt.snapshots = None
    return [name.rpartition("=")[::2] for name in names[len(attempt.python_values) :]]


def end() -> None:
    global conversion, is_function
    conversion, is_function = ALL, False


def save() -> tuple[str, bool, dict[str, object]]:
    return conversion, is_function, dict(vars(current()))


def restore(saved: tuple[str, bool, dict[str, object]]) -> None:
    global conversion, is_function
    conversion, is_function, fields = saved
    vars(current()).update(fields)


def scratch_directory() -> str:
    """Empty outside of a step."""
    return os.environ.get("DAGMAR_SCRATCH", "")


def checkpoint_directory() -> str:
    """Empty outside of a step."""
    return os.environ.get("DAGMAR_CHECKPOINT", "")


def added_work() -> str:
    """What the step may add to its run; see `worker/files/src/step_channel.rs`. Usually empty."""
    return os.environ.get("DAGMAR_ADDED_WORK", "")


def private_directory(name: str) -> str:
    """A directory for files that the worker reads when the step ends."""
    # Every item of a map calls this, and `os.path.join` is slow.
    scratch = scratch_directory()
    return f"{scratch}/.dagmar/{name}" if scratch else f".dagmar/{name}"
