"""Hands a function the ends of its calls, one at a time, when it has nothing else to do.

What a function calls next can depend on which call has ended first. If it finishes reacting to one
end before it sees the next, an attempt that gets the recorded ends all at once takes the same path
as the attempt that got them minutes apart.

An asynchronous function gets them on its event loop, when that is idle. A thread of this module
serves all other functions, and keeps the timers.
"""

from __future__ import annotations

import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import TYPE_CHECKING

from dagmar.awaiting import loops
from dagmar.awaiting.call_table import Call, CallTable, State
from dagmar.awaiting.deliveries import DeliveryQueue
from dagmar.errors import Cancelled, StepError
from dagmar.runtime import cancellation, step_channel

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

#: For how long recorded ends are held back while the function may still make an earlier call.
HOLD_SECONDS = 10.0
#: A function that computes for less than this between two waits does not take back its CPUs. It is
#: also the time that a thread gets to react to a recorded end.
_REACTION_SECONDS = 0.02
#: Only the main thread receives signals. The others look this often whether the step is stopped.
_STOP_CHECK_SECONDS = 0.5


@dataclass(eq=False)
class _Waiter:
    """A coroutine or a thread that waits for calls."""

    unfinished_calls: int
    wake: Callable[[], None]


def _report(call: Call, problem: str) -> None:
    print(f"dagmar: warning: `{call.steps[-1].base_name}` {problem}", file=sys.stderr, flush=True)


class Dispatcher:
    #: Whether the function takes back its CPUs when it computes again.
    _resumes = True

    def __init__(self, function_thread: threading.Thread) -> None:
        self._function_thread = function_thread
        #: Protects all of the state, including the table.
        self._lock = threading.Condition()
        self._deliveries = DeliveryQueue()
        #: Why no call can end any more. It fails the step even if the function catches it.
        self.error: BaseException | None = None
        self._is_closed = False

        #: The event loop of the function's own thread.
        self._loop: AbstractEventLoop | None = None
        #: The loop that has been asked to call `_on_idle`.
        self._asked_loop: AbstractEventLoop | None = None
        self._waiters: set[_Waiter] = set()
        #: Those that do not wait on the function's loop, and may even be blocking it.
        self._thread_waiters: set[_Waiter] = set()
        self._blocked_threads: set[threading.Thread] = set()
        #: The threads that are inside `about_to_wait`.
        self._threads_about_to_wait: set[threading.Thread] = set()

        #: When the thread of this module next looks at the times below. It is never postponed, so
        #: that a quick series of calls does not wake the thread for each of them.
        self._alarm_at = inf
        self._next_delivery_at = 0.0
        self._resume_at = inf
        self._hold_until = inf
        #: Whether holding back an end was in vain, because the function has taken another path.
        self._has_diverged = False

        #: Whether the calls from before the step was stopped have been abandoned.
        self._is_stopped = False
        self._asking = threading.Lock()
        #: None until the stopped function has asked.
        self._may_clean_up: bool | None = None

        with self._lock:
            self._channel = step_channel.StepChannel(self._on_progress)
            self.table = CallTable(self._channel, self._deliveries)
        threading.Thread(target=self._serve, name="dagmar-calls", daemon=True).start()

    @contextmanager
    def changing(self) -> Iterator[CallTable]:
        """Locks the table, and afterwards sends the requests that the change has caused."""
        with self._lock:
            self.check()
            if threading.current_thread() is self._function_thread:
                self._loop = loops.running()
            try:
                yield self.table
            except Cancelled:
                # The function cannot succeed any more, but it may have to clean up.
                raise
            except BaseException as error:
                # Some calls may be missing from the table now, so the function must not succeed.
                self.fail(error)
                raise
            if threading.current_thread() not in self._threads_about_to_wait:
                self._channel.flush()
            self._next_delivery_at = 0.0
            if self._deliveries.has_next():
                self._set_alarm(0.0)

    @contextmanager
    def about_to_wait(self) -> Iterator[None]:
        """Holds back this thread's requests until it waits, or until it leaves the block.

        Its calls then share a commit with the release of the function's CPUs.
        """
        thread = threading.current_thread()
        self._threads_about_to_wait.add(thread)
        try:
            yield
        finally:
            self._threads_about_to_wait.discard(thread)
            self._channel.flush()

    def fetching(self) -> AbstractContextManager[object]:
        """Surrounds the loading of a result."""
        return nullcontext()

    def poll(self) -> None:
        """Is called when a thread asks whether a call has ended, without waiting for it."""

    def check(self) -> None:
        if self.error is not None:
            raise self.error
        if cancellation.is_requested():
            self._abandon_earlier_calls()

    def ask_to_clean_up(self) -> None:
        """Only the engine knows why the step is stopped, and whether it will start again."""
        self.check()
        with self._asking:
            if self._may_clean_up is None:
                # The answer could not arrive while this thread held the other lock.
                self._channel.ask_to_clean_up()
                with self._lock:
                    self._may_clean_up = self._channel.may_clean_up

    def start_cleanup_call(self, call: Call) -> None:
        """The caller is inside `changing`, and has called `ask_to_clean_up`."""
        if self._may_clean_up:
            self.table.start(call)
            if call.state is State.CANCELLED:
                _report(call, "was not called, because it needs the result of a cancelled call")
            return
        self.refuse(
            call,
            "was not called: a function that is being stopped can call tasks only after a cancel or"
            " a timeout, for five minutes, and until a second cancel. If its worker is stopping,"
            " the function starts again and continues",
        )

    def refuse(self, call: Call, problem: str) -> None:
        _report(call, problem)
        self.table.abandon([call])

    def _abandon_earlier_calls(self) -> None:
        """The engine cancels them, unless the next attempt is to join them."""
        with self._lock:
            if not self._is_stopped:
                self._is_stopped = True
                self._has_diverged = True
                self._deliveries.leave_original_order()
                self.table.abandon(self.table.unfinished())

    def _end_cleanup(self) -> None:
        self._may_clean_up = False
        calls = self.table.unfinished()
        for call in calls:
            _report(call, "was cancelled: a cleanup ends after five minutes, or at a second cancel")
        self.table.abandon(calls)

    def watch(
        self, calls: list[Call], wake: Callable[[], None], loop: AbstractEventLoop | None
    ) -> None:
        """Calls `wake`, in any thread, once all of the calls have ended or `error` is set."""
        with self.changing():
            unfinished = [call for call in calls if not call.has_ended]
            if not unfinished:
                wake()
                return

            waiter = _Waiter(len(unfinished), wake)
            for call in unfinished:
                call.on_end.append(partial(self._on_call_ended, waiter))
            self._waiters.add(waiter)
            if loop is None or loop is not self._loop:
                self._thread_waiters.add(waiter)
            self._resume_at = inf
            self._channel.set_waiting(True)
            self._channel.flush()

    def block(self, calls: list[Call]) -> None:
        """Blocks this thread until all of the calls have ended."""
        thread = threading.current_thread()
        ended = threading.Event()

        def wake() -> None:
            self._blocked_threads.discard(thread)
            ended.set()

        with self._lock:
            self._blocked_threads.add(thread)
            self.watch(calls, wake, None)
        while not ended.wait(_STOP_CHECK_SECONDS):
            self.check()
        self.check()

    def fail(self, error: BaseException) -> None:
        with self._lock:
            if self.error is None:
                self.error = error
            for waiter in list(self._waiters):
                self._wake(waiter)

    def close(self) -> None:
        with self._lock:
            is_healthy = self.error is None and not cancellation.is_requested()
            self._is_closed = True
            self.fail(StepError("the dynamic function that made this call has ended"))
            self._lock.notify()
        try:
            if is_healthy:
                self._channel.drain()
        finally:
            self._channel.close()

    def _on_progress(self, deliveries: list[step_channel.Delivery]) -> None:
        with self._lock:
            for delivery in deliveries:
                self._deliveries.add(delivery)
            if self._channel.error is not None:
                self.fail(self._channel.error)
            elif self._may_clean_up and not self._channel.may_clean_up:
                self._end_cleanup()
            elif deliveries:
                self._set_alarm(self._dispatch())

    def _on_call_ended(self, waiter: _Waiter) -> None:
        waiter.unfinished_calls -= 1
        if waiter.unfinished_calls == 0 and waiter in self._waiters:
            self._wake(waiter)

    def _wake(self, waiter: _Waiter) -> None:
        self._waiters.remove(waiter)
        self._thread_waiters.discard(waiter)
        # While anything still waits, its calls may need the function's CPUs.
        if self._resumes and not self._waiters:
            self._resume_at = time.monotonic() + _REACTION_SECONDS
            self._set_alarm(self._resume_at)
        waiter.wake()

    def _set_alarm(self, at: float) -> None:
        if at < self._alarm_at:
            self._alarm_at = at
            self._lock.notify()

    def _serve(self) -> None:
        # A signal that this thread received would not interrupt the function.
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM, signal.SIGINT])
        with self._lock:
            while not self._is_closed:
                if (seconds := self._alarm_at - time.monotonic()) > 0:
                    self._lock.wait(None if seconds == inf else seconds)
                    continue
                if time.monotonic() >= self._resume_at:
                    self._resume_at = inf
                    self._channel.set_waiting(False)
                    self._channel.flush()
                self._alarm_at = min(self._dispatch(), self._resume_at)

    def _dispatch(self) -> float:
        """Delivers what is due, or asks the loop to. Returns when it must be called again."""
        while self.error is None and self._deliveries.has_next():
            if time.monotonic() < self._next_delivery_at:
                return self._next_delivery_at
            loop = self._loop
            if loop is not None and loop.is_running() and not self._thread_waiters:
                if self._asked_loop is not loop:
                    self._asked_loop = loop
                    loops.call_when_idle(loop, self._on_idle)
                break
            self._deliver_next()
        return inf

    def _on_idle(self) -> None:
        with self._lock:
            self._asked_loop = None
            if self.error is None and self._deliveries.has_next():
                self._deliver_next()
            self._set_alarm(self._dispatch())

    def _deliver_next(self) -> None:
        # The deliveries with lower numbers were recorded before this attempt.
        recorded_end = self._channel.first_delivery_end or 0
        if self._deliveries.would_skip_below(recorded_end) and self._should_hold():
            self._next_delivery_at = self._hold_until
            return

        self._hold_until = inf
        delivery = self._deliveries.take()
        threads_before = len(self._thread_waiters)
        try:
            self.table.end(delivery)
            self._channel.flush()
        except Exception as error:
            self.fail(error)
        is_recorded = self._deliveries.position(delivery) < recorded_end
        if is_recorded and len(self._thread_waiters) < threads_before:
            # Nothing tells when a thread has finished reacting, unless it waits again.
            self._next_delivery_at = time.monotonic() + _REACTION_SECONDS

    def _should_hold(self) -> bool:
        """Whether to wait for the function to make the call whose end was recorded next."""
        if self._has_diverged or not self._can_continue_by_itself():
            return False
        now = time.monotonic()
        if now >= self._hold_until:
            self._has_diverged = True
            return False

        seconds = HOLD_SECONDS
        if self._loop is not None:
            # A call that has ended must not time out because its end is held back.
            seconds = min(seconds, loops.seconds_to_next_timeout(self._loop) / 2)
        self._hold_until = min(self._hold_until, now + seconds)
        return True

    def _can_continue_by_itself(self) -> bool:
        active = {it for it in threading.enumerate() if not it.daemon} - self._blocked_threads
        loop = self._loop
        if loop is not None and loop is loops.running() and not loops.expects_events(loop):
            active.discard(self._function_thread)
        return bool(active)
