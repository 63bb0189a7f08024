"""Finds the calls that a function makes while an exception is on its way out.

Such a call, as in `finally: await release()`, may undo earlier ones, which then must not be
replayed. A call in an `except` block that goes on, such as a fallback, is ordinary work.

The engine must know the difference at once, since the function can be lost at any time, so the
source of the block decides. If a block raises after all, or the function raises a failure that it
had received before further calls, that is reported when the function ends.
"""

from __future__ import annotations

import ast
import linecache
import sys
import threading
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import lru_cache
from opcode import opmap
from types import FrameType
from typing import TYPE_CHECKING, Any, NamedTuple

from dagmar.authoring import locations
from dagmar.errors import CallFailed
from dagmar.runtime import cancellation

if TYPE_CHECKING:
    from dagmar.authoring.graph import Step


class _Handling(NamedTuple):
    """An exception that is being handled."""

    error: BaseException
    is_unwinding: bool


#: What was being handled where the current asyncio task was created.
_INHERITED: ContextVar[_Handling | None] = ContextVar("dagmar_handling", default=None)
#: In an inline run, the exceptions that the code around the running functions is handling.
_of_callers: list[BaseException | None] = []


class Handlers:
    """Watches in which handlers one attempt of a function adds its steps."""

    def __init__(self) -> None:
        self._function_thread = threading.get_ident()
        self._thread = threading.local()
        self._latest: tuple[BaseException, Step] | None = None
        #: Other threads are left out, because a pool goes on with its work after a failure.
        self._own_steps: list[Step] = []
        #: The failures that the function has received, each with its number of own steps by then.
        self._failures: list[tuple[weakref.ref[CallFailed], int]] = []

    def note_failure(self, failure: CallFailed) -> None:
        self._failures.append((weakref.ref(failure), len(self._own_steps)))

    def note(self, step: Step) -> None:
        if threading.get_ident() == self._function_thread:
            self._own_steps.append(step)
        handling = _current() or self._of_function_thread()
        if handling is not None:
            step.is_unwinding = handling.is_unwinding
            self._latest = (handling.error, step)
        if cancellation.is_requested():
            step.is_unwinding = True

    def step_that_handled(self, error: BaseException) -> Step | None:
        """A step that was added while the function handled `error`, or what has led to it."""
        if self._latest is None:
            return None
        handled, step = self._latest
        return step if _passes_on(error, handled) else None

    def steps_after_failure(self, error: BaseException) -> list[Step]:
        """The steps since the function has received the failure that `error` is, or comes from."""
        failure = error if isinstance(error, CallFailed) else error.__cause__
        for received, step_count in self._failures:
            if failure is not None and received() is failure:
                return self._own_steps[step_count:]
        return []

    def _of_function_thread(self) -> _Handling | None:
        """A thread cleans up for the function, unless it was already making calls before."""
        if threading.get_ident() == self._function_thread or hasattr(self._thread, "is_ordinary"):
            return None
        # Python 3.9 lacks this function, and until 3.11 its values are tuples.
        by_thread: dict[int, Any] = getattr(sys, "_current_exceptions", dict)()
        handled = by_thread.get(self._function_thread)
        error = handled[1] if isinstance(handled, tuple) else handled
        handling = _handling(error, sys._current_frames().get(self._function_thread))
        if handling is None:
            self._thread.is_ordinary = True
        return handling


@contextmanager
def ignoring_caller() -> Iterator[None]:
    """Surrounds a function, to which the exception that its caller is handling means nothing."""
    _of_callers.append(sys.exc_info()[1])
    try:
        yield
    finally:
        _of_callers.pop()


@contextmanager
def passed_to_new_tasks() -> Iterator[None]:
    """An asyncio task does not see the exception of the handler that has created it."""
    token = _INHERITED.set(_current())
    try:
        yield
    finally:
        _INHERITED.reset(token)


def _current() -> _Handling | None:
    own = _handling(sys.exc_info()[1], sys._getframe())
    inherited = _INHERITED.get()
    if own is None or (inherited is not None and inherited.is_unwinding):
        return inherited
    return own


def _handling(error: BaseException | None, innermost: FrameType | None) -> _Handling | None:
    # A generator gets `GeneratorExit` when its consumer has simply had enough.
    if error is None or isinstance(error, GeneratorExit) or _is_of_caller(error):
        return None
    if not isinstance(error, Exception):
        return _Handling(error, is_unwinding=True)

    stack = set()
    while innermost is not None:
        stack.add(innermost)
        innermost = innermost.f_back

    # The context of an exception is still being handled only if its frame is on the stack.
    for handled in _with_contexts(error):
        if _is_of_caller(handled) or handled.__traceback__ is None:
            break
        frame = handled.__traceback__.tb_frame
        if (handled is error or frame in stack) and not _goes_on(frame):
            return _Handling(error, is_unwinding=True)
    return _Handling(error, is_unwinding=False)


def _is_of_caller(error: BaseException) -> bool:
    return any(error is it for it in _of_callers)


def _with_contexts(error: BaseException | None) -> Iterator[BaseException]:
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__context__


def _passes_on(error: BaseException, handled: BaseException) -> bool:
    """Whether `error` is `handled`, or was raised on purpose in its place.

    A fallback that has failed in its turn, in a call or because of a typo, has undone nothing.
    """
    is_on_purpose = False
    for cause in _with_contexts(error):
        if cause is handled:
            return is_on_purpose or cause is error
        if isinstance(cause, CallFailed):
            break
        is_on_purpose = is_on_purpose or isinstance(cause, SystemExit) or _is_from_raise(cause)
    return False


def _is_from_raise(error: BaseException) -> bool:
    """Whether it comes from a `raise` in the user's code."""
    entry = error.__traceback__
    while entry is not None:
        code = entry.tb_frame.f_code
        is_raise = code.co_code[entry.tb_lasti] == opmap["RAISE_VARARGS"]
        if is_raise and locations.is_user_code(code.co_filename):
            return True
        entry = entry.tb_next
    return False


def _goes_on(frame: FrameType) -> bool:
    """Whether a frame that handles an exception is in an `except` block that need not raise."""
    blocks = _blocks(frame.f_code.co_filename)
    if blocks is None:
        return True
    around = [block for block in blocks if frame.f_lineno in block.lines]
    return bool(around) and all(block.goes_on for block in around)


class _Block(NamedTuple):
    """An `except` or `finally` block."""

    lines: range
    goes_on: bool


@lru_cache(maxsize=64)
def _blocks(file: str) -> list[_Block] | None:
    """None if the source is not available."""
    try:
        module = ast.parse("".join(linecache.getlines(file)))
    except (SyntaxError, ValueError):
        return None
    if not module.body:
        return None

    blocks = []
    for node in ast.walk(module):
        if isinstance(node, ast.ExceptHandler):
            exits = (ast.Return, ast.Continue, ast.Break)
            may_leave = any(isinstance(it, exits) for it in ast.walk(node))
            goes_on = may_leave or not isinstance(node.body[-1], ast.Raise)
            blocks.append(_Block(_lines(node.body), goes_on))
        elif statements := getattr(node, "finalbody", None):
            blocks.append(_Block(_lines(statements), goes_on=False))
    return blocks


def _lines(statements: list[ast.stmt]) -> range:
    last = statements[-1]
    return range(statements[0].lineno, (last.end_lineno or last.lineno) + 1)
