"""Lets the supervisor see where this process is. `worker/supervisor/src/stacks.rs` is its side.

A thread waits for the request. A handler in the main thread would interrupt the step's system
calls, and native code often does not repeat those.
"""

from __future__ import annotations

import _signal
import faulthandler
import os
import sys

# Bound now, because gevent replaces them in their module.
from _thread import LockType, allocate_lock, get_ident, get_native_id, start_new_thread
from collections.abc import Iterable, Iterator
from contextlib import suppress
from types import FrameType
from typing import Any

from dagmar.runtime import tracing
from dagmar.runtime.libraries import PACKAGE_DIR

_ASK_SIGNAL = 58
#: For when the thread cannot run, because a native call holds the global lock.
_FORCE_SIGNAL = 59
#: The start of the name of the file for the answers. The id of the thread follows.
FILE_PREFIX = "dagmar-stacks-"
_END_OF_ANSWER = b"\0"

#: Frames of one stack. `faulthandler` has the same limit.
_FRAMES_MAX = 100


def install() -> None:
    """Makes this process and its forks answer. Call it once, on the main thread."""
    # `faulthandler` restores this at the exit, where the default action would kill the process.
    _signal.signal(_FORCE_SIGNAL, _signal.SIG_IGN)
    _start()
    os.register_at_fork(after_in_child=_start)


def _start() -> None:
    is_started = allocate_lock()
    is_started.acquire()
    # The thread inherits the mask, so that the step's own signals never go to it.
    original = _signal.pthread_sigmask(_signal.SIG_BLOCK, _signal.valid_signals() - {_FORCE_SIGNAL})
    try:
        # A step can do without its stacks if the host has no thread left.
        with suppress(RuntimeError):
            start_new_thread(_serve, (is_started,))
            is_started.acquire()
    finally:
        _signal.pthread_sigmask(_signal.SIG_SETMASK, original)


def _serve(is_started: LockType) -> None:
    try:
        file = _create_file(f"{FILE_PREFIX}{get_native_id()}")
        faulthandler.register(_FORCE_SIGNAL, file)
    except OSError:
        return
    finally:
        is_started.release()

    while _signal.sigwait([_ASK_SIGNAL]):
        # This tells the supervisor at once that it need not force an answer.
        os.write(file, b"\n")
        try:
            text = "\n\n".join(_describe_process())
        except Exception as error:
            text = f"cannot read the stacks: {error!r}"
        os.write(file, text.encode(errors="replace") + _END_OF_ANSWER)


def _create_file(name: str) -> int:
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    # Python was built for an old C library, as that of conda is.
    path = f"/dev/shm/{name}-{os.urandom(8).hex()}"
    tracing.ignore_next_call()
    file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    tracing.ignore_next_call()
    os.unlink(path)
    return file


def _describe_process() -> Iterator[str]:
    """The main thread, the waiting coroutines, and the other threads."""
    threads = sys._current_frames()
    del threads[get_ident()]
    threading = sys.modules.get("threading")
    # Unlike `threading.enumerate`, this takes no lock that a stuck thread could hold.
    known = dict(threading._active) if threading else {}

    # The main thread is the oldest, and so comes last.
    stacks = [(ident, _callers(frame)) for ident, frame in reversed(threads.items())]
    for index, (ident, frames) in enumerate(stacks):
        name = known[ident].name if ident in known else "MainThread" if index == 0 else ident
        yield _describe(f"Thread {name}", map(_format_frame, frames))
        for frame in frames:
            if frame.f_code.co_name == "run_forever" and "asyncio" in frame.f_code.co_filename:
                yield from _describe_tasks(frame.f_locals["self"])


def _callers(frame: FrameType | None) -> list[FrameType]:
    frames = []
    while frame is not None:
        frames.append(frame)
        frame = frame.f_back
    return frames


def _describe_tasks(loop: Any) -> Iterator[str]:
    """A loop can have thousands of tasks, so those that wait at the same place are merged."""
    names_by_stack: dict[tuple[str, ...], list[str]] = {}
    for task in sys.modules["asyncio"].all_tasks(loop):
        names_by_stack.setdefault(_suspended_frames(task), []).append(task.get_name())
    for stack, names in sorted(names_by_stack.items()):
        others = f" and {len(names) - 1} more" if len(names) > 1 else ""
        yield _describe(f"Coroutine {min(names)}{others}", stack)


def describe_task(task: Any) -> str:
    """Where an asyncio task waits."""
    return _describe(f"Coroutine {task.get_name()}", _suspended_frames(task))


def _suspended_frames(task: Any) -> tuple[str, ...]:
    frames = []
    awaited = task.get_coro()
    while frame := getattr(awaited, "cr_frame", None) or getattr(awaited, "gi_frame", None):
        awaited = getattr(awaited, "cr_await", None) or getattr(awaited, "gi_yieldfrom", None)
        if not frame.f_code.co_filename.startswith(PACKAGE_DIR + os.sep):
            frames.append(_format_frame(frame))
        elif awaited is None:
            # The SDK resumes the step's coroutine itself, in order to cancel it.
            awaited = frame.f_locals.get("awaitable")
    return tuple(reversed(frames))


def _describe(heading: str, frames: Iterable[str]) -> str:
    return "\n".join([f"{heading} (most recent call first):", *list(frames)[:_FRAMES_MAX]])


def _format_frame(frame: FrameType) -> str:
    """As `faulthandler` does."""
    code = frame.f_code
    return f'  File "{code.co_filename}", line {frame.f_lineno} in {code.co_name}'
