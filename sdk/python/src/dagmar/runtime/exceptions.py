"""Carries the exception of a failed call to the dynamic function that waits for it.

The step describes it in `$DAGMAR_OUTPUT`, and the engine records that with the failure. The
description is plain text, so secrets are masked in it, and reading it neither imports a module nor
runs a pickle. Each line is a Python literal: the classes, the message, and then the attributes.
"""

from __future__ import annotations

import ast
import os
import re
import sys
import traceback
from contextlib import suppress
from typing import Any

from dagmar.errors import CallFailed
from dagmar.runtime import outputs

#: The path of a step inside a call, such as `tune_steps[3].fit`.
_IN_A_CALL = re.compile(r"_steps(_\d+)?\[\d+\]\.")
#: The worker drops a description of more than 8 KiB.
_MESSAGE_BYTES_MAX = 800
_FIELDS_BYTES_MAX = 1000
#: The engine keeps only the last 20 lines of a log.
_MESSAGE_LINES_MAX = 10
#: Built-in exceptions keep these outside of their `__dict__`.
_BUILT_IN_FIELDS = ("args", "errno", "strerror", "filename", "name")
#: Raising one of these would silently end a loop of the function.
_NEVER_RESTORED = (StopIteration, StopAsyncIteration)


def report(error: BaseException) -> None:
    """Records an exception, if a function may be waiting for this step."""
    if _is_awaited(error):
        # The traceback must be printed even if the disk is full.
        with suppress(Exception):
            # The step may have left a line without an end.
            outputs.append(["\n", outputs.record("raised", "exception", describe(error))])


def _is_awaited(error: BaseException) -> bool:
    return isinstance(error, Exception) and bool(_IN_A_CALL.search(os.getenv("DAGMAR_STEP", "")))


def describe(error: BaseException) -> str:
    classes = [
        it for it in type(error).__mro__ if issubclass(it, Exception) and it is not Exception
    ]
    names = dict.fromkeys(f"{it.__module__}:{it.__qualname__}" for it in classes)
    return "\n".join(map(repr, [list(names), _message(error), *_fields(error).items()]))


def summary(error: BaseException) -> str:
    """A last line for people, unless the end of the log will have an ordinary traceback.

    Without a traceback, progress and alerts quote the last line that starts with `dagmar:`.
    """
    if not _is_awaited(error):
        return ""
    text = "".join(traceback.format_exception_only(type(error), error))
    is_short = len(text.encode(errors="replace")) <= _MESSAGE_BYTES_MAX
    is_group = hasattr(type(error), "exceptions")
    if is_short and text.count("\n") <= _MESSAGE_LINES_MAX and not is_group:
        return ""
    # `repr` gives a single line, in which a secret of several lines is still masked.
    return f"dagmar: {type(error).__name__}: {_message(error)!r}\n"


def _message(error: BaseException) -> str:
    try:
        message = str(error)
    except Exception:
        return ""
    if len(repr(message).encode()) <= _MESSAGE_BYTES_MAX:
        return message
    # Only whole words are kept, because a part of a secret would not be masked.
    words = re.findall(r"\S*\s", message[:_MESSAGE_BYTES_MAX])
    while len(repr("".join(words)).encode()) > _MESSAGE_BYTES_MAX:
        words.pop()
    return "".join([*words, "…"])


def _fields(error: BaseException) -> dict[str, Any]:
    """The attributes that are Python literals, as far as they fit."""
    fields: dict[str, Any] = {}
    for name in (*vars(error), *_BUILT_IN_FIELDS):
        with suppress(Exception):
            text = repr(getattr(error, name))
            fits = len(f"{fields}{name}{text}".encode()) <= _FIELDS_BYTES_MAX
            if fits and not name.startswith("__"):
                fields[name] = ast.literal_eval(text)
    return fields


def restore(failure: CallFailed, description: str, last_lines: str = "") -> CallFailed:
    """The exception to raise for a failure. If possible, it also has the class of the original."""
    log = [f"  | {line}" for line in last_lines.splitlines()]
    failure.args = ("\n".join([str(failure), *log]),)

    # The step can have written anything.
    with suppress(Exception):
        classes, message, *attributes = description.split("\n")
        message = str(ast.literal_eval(message))
        fields: dict[str, Any] = {}
        for attribute in attributes:
            # A number in which a secret was masked is no literal.
            with suppress(SyntaxError, ValueError):
                fields.update([ast.literal_eval(attribute)])
        for name in [*ast.literal_eval(classes), "builtins:Exception"]:
            with suppress(KeyError, TypeError):
                return _instance(_loaded_class(name), message, fields, failure)
    return failure


def _loaded_class(name: str) -> Any:
    """A function that names a class in `except` has already imported it."""
    module, _, path = name.partition(":")
    found: Any = sys.modules[module]
    for part in path.split("."):
        found = vars(found)[part]
    if not issubclass(found, Exception) or issubclass(found, _NEVER_RESTORED):
        raise TypeError(name)
    return found


def _instance(
    original: Any, message: str, fields: dict[str, Any], failure: CallFailed
) -> CallFailed:
    members = {
        "__module__": original.__module__,
        "__qualname__": original.__qualname__,
        "__str__": lambda _: message,
        "__reduce__": lambda _: (_instance, (original, message, fields, failure)),
    }
    bases = (CallFailed,) if issubclass(CallFailed, original) else (original, CallFailed)
    cls: Any = type(original.__name__, bases, members)

    # The arguments of the constructor are unknown, so it is not called.
    error: CallFailed = original.__new__(cls)
    for name, value in {"args": (message,), **vars(failure), **fields}.items():
        with suppress(AttributeError):
            setattr(error, name, value)
    error.__cause__ = failure
    return error
