"""Carries the exception of a failed call to the dynamic function that waits for it.

A failed step has no outputs, but the engine records the end of its log. The step therefore prints
one more line, which describes the exception. That line is plain text, so secrets are masked in it,
and reading it neither imports a module nor runs a pickle.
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

_PREFIX = "dagmar: raised "
_DESCRIPTION = re.compile(rf"^{_PREFIX}(.*)\n?", re.MULTILINE)
#: The path of a step inside a call, such as `tune_steps[3].fit`.
_IN_A_CALL = re.compile(r"_steps(_\d+)?\[\d+\]\.")
#: The engine keeps 4 KiB, which must also hold the end of the traceback.
_MESSAGE_BYTES_MAX = 800
_FIELDS_BYTES_MAX = 1000
#: The engine also keeps only 20 lines.
_MESSAGE_LINES_MAX = 10
#: Built-in exceptions keep these outside of their `__dict__`.
_BUILT_IN_FIELDS = ("args", "errno", "strerror", "filename", "name")
#: Raising one of these would silently end a loop of the function.
_NEVER_RESTORED = (StopIteration, StopAsyncIteration)


def report(error: BaseException) -> None:
    """Prints the description of an exception, if a function may be waiting for this step."""
    if line := describe(error):
        print(line, end="", file=sys.stderr, flush=True)


def describe(error: BaseException) -> str:
    if not isinstance(error, Exception) or not _IN_A_CALL.search(os.environ.get("DAGMAR_STEP", "")):
        return ""
    classes = [
        it for it in type(error).__mro__ if issubclass(it, Exception) and it is not Exception
    ]
    names = dict.fromkeys(f"{it.__module__}:{it.__qualname__}" for it in classes)
    description = {"classes": list(names), "message": _message(error), "fields": _fields(error)}
    return f"{_PREFIX}{description!r}\n{_summary(error)}"


def _summary(error: Exception) -> str:
    """A last line for people, unless the end of the log will have an ordinary traceback.

    Without a traceback, progress and alerts quote the last line that starts with `dagmar:`.
    """
    text = "".join(traceback.format_exception_only(type(error), error))
    is_short = len(text.encode(errors="replace")) <= _MESSAGE_BYTES_MAX
    is_group = hasattr(type(error), "exceptions")
    if is_short and text.count("\n") <= _MESSAGE_LINES_MAX and not is_group:
        return ""
    # `repr` gives a single line, in which a secret of several lines is still masked.
    return f"dagmar: {type(error).__name__}: {_message(error)!r}\n"


def _message(error: Exception) -> str:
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


def _fields(error: Exception) -> dict[str, Any]:
    """The attributes that are Python literals, as far as they fit."""
    fields: dict[str, Any] = {}
    for name in (*vars(error), *_BUILT_IN_FIELDS):
        with suppress(Exception):
            text = repr(getattr(error, name))
            fits = len(f"{fields}{name}{text}".encode()) <= _FIELDS_BYTES_MAX
            if fits and not name.startswith("__"):
                fields[name] = ast.literal_eval(text)
    return fields


def without_description(last_lines: str) -> str:
    """The end of a log as people should see it."""
    return _DESCRIPTION.sub("", last_lines)


def restore(failure: CallFailed, last_lines: str) -> CallFailed:
    """The exception to raise for a failure. If possible, it also has the class of the original."""
    descriptions = _DESCRIPTION.findall(last_lines)
    log = [f"  | {line}" for line in without_description(last_lines).splitlines()]
    failure.args = ("\n".join([str(failure), *log]),)

    # The step can have printed anything.
    with suppress(Exception):
        description = ast.literal_eval(descriptions[-1])
        for name in [*description["classes"], "builtins:Exception"]:
            with suppress(KeyError, TypeError):
                return _instance(_loaded_class(name), description, failure)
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


def _instance(original: Any, description: dict[str, Any], failure: CallFailed) -> CallFailed:
    message = str(description["message"])
    members = {
        "__module__": original.__module__,
        "__qualname__": original.__qualname__,
        "__str__": lambda _: message,
        "__reduce__": lambda _: (_instance, (original, description, failure)),
    }
    bases = (CallFailed,) if issubclass(CallFailed, original) else (original, CallFailed)
    cls: Any = type(original.__name__, bases, members)

    # The arguments of the constructor are unknown, so it is not called.
    error: CallFailed = original.__new__(cls)
    fields = {"args": (message,), **vars(failure), **description["fields"]}
    for name, value in fields.items():
        with suppress(AttributeError):
            setattr(error, name, value)
    error.__cause__ = failure
    return error
