"""What the runtime knows about the attempt that this process is executing."""

from __future__ import annotations

import os
import time
from typing import Final

#: The policies for converting values (`ValueConversion` in `common/src/graph/task.rs`).
ALL: Final = "all"
TEXT: Final = "text"
NONE: Final = "none"

#: Outside of a function or notebook, such as in the script of a shell step, values are JSON.
conversion: str = ALL
#: Under `TEXT`: the parameters whose values Python code has returned.
python_values: list[str] = []
#: The worker gives all steps but functions the views of objects as parameters.
is_function = False
began_ns = 0
#: The files and directories that the worker has provided.
inputs: set[str] = set()


def begin(words: list[str], *, function: bool) -> list[tuple[str, str]]:
    """Reads `CONVERSION [NAME ...] [NAME=KIND ...]`, and returns the names with their kinds."""
    global conversion, python_values, is_function, began_ns
    conversion, *names = words
    python_values = [name for name in names if "=" not in name]
    is_function, began_ns = function, time.time_ns()
    inputs.clear()
    return [name.rpartition("=")[::2] for name in names[len(python_values) :]]


def end() -> None:
    global conversion, is_function
    conversion, is_function = ALL, False


def save() -> tuple[str, list[str], bool, int, set[str]]:
    return conversion, python_values, is_function, began_ns, set(inputs)


def restore(saved: tuple[str, list[str], bool, int, set[str]]) -> None:
    global conversion, python_values, is_function, began_ns, inputs
    conversion, python_values, is_function, began_ns, inputs = saved


def scratch_directory() -> str:
    """Empty outside of a step."""
    return os.environ.get("DAGMAR_SCRATCH", "")


def checkpoint_directory() -> str:
    """Empty outside of a step."""
    return os.environ.get("DAGMAR_CHECKPOINT", "")


def private_directory(name: str) -> str:
    """A directory for files that the worker reads when the step ends."""
    # Every item of a map calls this, and `os.path.join` is slow.
    scratch = scratch_directory()
    return f"{scratch}/.dagmar/{name}" if scratch else f".dagmar/{name}"
