"""Turns SIGTERM into `Cancelled`, so that `finally` blocks and context managers run."""

from __future__ import annotations

import _signal
import os
import sys
from _thread import get_ident
from collections.abc import Awaitable, Callable, Generator
from types import FrameType, coroutine
from typing import Any, NoReturn

from dagmar.errors import Cancelled

_SIGNAL_EXIT_BASE = 128

_is_requested = False
#: Whether the step's function has got `Cancelled`, or is about to.
_is_raised = False
#: The threads other than the main one that existed when the signal arrived.
_other_threads: set[int] = set()
_has_fork_hooks = False
#: The threads in which `_before_fork` has blocked the signal.
_forking_threads: set[int] = set()
#: The asyncio task of an asynchronous function.
_task: Any = None


def call(step: Callable[..., None], *arguments: Any) -> None:
    """Calls a step. If it is cancelled, the process ends by SIGTERM, whatever the step does."""
    global _has_fork_hooks
    if not _has_fork_hooks:
        _has_fork_hooks = True
        os.register_at_fork(before=_before_fork, after_in_parent=_unblock, after_in_child=_in_child)
    previous = _signal.signal(_signal.SIGTERM, on_stop_signal)
    try:
        try:
            step(*arguments)
        finally:
            if _is_installed() and not _is_requested:
                _signal.signal(_signal.SIGTERM, previous)
    except Exception:
        if _is_requested:
            import traceback

            traceback.print_exc()
        raise
    finally:
        if _is_requested:
            _terminate()


def is_requested() -> bool:
    return _is_requested


def is_cleaning_up() -> bool:
    """Whether the calling code reacts to the stop. A thread of a pool may just go on working."""
    return _is_requested and (get_ident() not in _other_threads or sys.exc_info()[1] is not None)


def _is_installed() -> bool:
    return _signal.getsignal(_signal.SIGTERM) is on_stop_signal


def on_stop_signal(_number: int, frame: FrameType | None) -> None:
    global _is_requested, _is_raised
    # A second signal must not interrupt the cleanup. SIGKILL follows if that takes too long.
    if _is_requested:
        return
    _other_threads.update(sys._current_frames().keys() - {get_ident()})
    _is_requested = True
    if frame is not None and frame.f_code in (_before_fork.__code__, _unblock.__code__):
        # Python ignores exceptions in the hooks of a fork.
        _terminate()
    if _task is not None:
        loop = _task.get_loop()
        running = sys.modules["asyncio"].current_task(loop)
        if running is _task:
            _is_raised = True
        else:
            loop.call_soon_threadsafe(_cancel_task)
        if running is None:
            # The event loop would log an exception from one of its callbacks, and continue.
            return
    raise Cancelled


def _cancel_task() -> None:
    # The task may have resumed in the meantime, and must not be interrupted while it cleans up.
    if _task is not None and not _is_raised:
        _task.cancel()


def _terminate() -> NoReturn:
    """The worker distinguishes an eviction from a failure by this signal."""
    from atexit import _run_exitfuncs

    try:
        _run_exitfuncs()
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        _signal.signal(_signal.SIGTERM, _signal.SIG_DFL)
        _signal.raise_signal(_signal.SIGTERM)
        # The first process of a container ignores it.
        os._exit(_SIGNAL_EXIT_BASE + _signal.SIGTERM)


@coroutine
def cancellable(awaitable: Awaitable[Any]) -> Generator[Any, Any, Any]:
    """Awaits the function of a step, which gets `Cancelled` where it is suspended."""
    global _task, _is_raised
    _task = sys.modules["asyncio"].current_task()
    steps = awaitable.__await__()
    resume: Callable[[Any], Any] = steps.send
    sent: Any = None
    try:
        while True:
            awaited = resume(sent)
            try:
                resume, sent = steps.send, (yield awaited)
            except BaseException as error:
                resume, sent = steps.throw, error
            if _is_requested and not _is_raised:
                _is_raised = True
                resume, sent = steps.throw, Cancelled()
    except StopIteration as stop:
        return stop.value
    finally:
        _task = None


# A forked child, such as one of `multiprocessing`, dies by the signal. The signal is blocked until
# then, because Python drops one that reaches the inherited handler.


def _before_fork() -> None:
    if _is_installed():
        blocked = _signal.pthread_sigmask(_signal.SIG_BLOCK, [_signal.SIGTERM])
        if _signal.SIGTERM not in blocked:
            _forking_threads.add(get_ident())


def _in_child() -> None:
    if _is_installed():
        _signal.signal(_signal.SIGTERM, _signal.SIG_DFL)
    _unblock()


def _unblock() -> None:
    if get_ident() in _forking_threads:
        _forking_threads.remove(get_ident())
        _signal.pthread_sigmask(_signal.SIG_UNBLOCK, [_signal.SIGTERM])
