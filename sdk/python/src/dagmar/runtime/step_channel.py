"""The connection on which a running step adds calls or items to its run.

Requests are numbered, and kept here until the coordinator has accepted them. If the worker's daemon
restarts, a thread connects to the new one and sends them again. `worker/files/src/step_channel.rs`
is the other side.
"""

from __future__ import annotations

import _signal
import _socket
import json
import select
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

from dagmar.errors import Cancelled, StepError
from dagmar.runtime import attempt, data, step_values
from dagmar.runtime.step_values import DeliveredValue

#: How many items a generator may yield before the coordinator has told it a limit.
_INITIAL_YIELD_LIMIT = 256
#: A generator waits while this many of its requests are not accepted.
_UNACCEPTED_ITEMS_MAX = 1024
#: Without an answer, a stopped step is killed after ten seconds. It needs some of them to say so.
_CLEANUP_ANSWER_SECONDS = 8.0


class Delivery(NamedTuple):
    """The end of a call."""

    #: Its position among the ends of the step's calls.
    number: int
    key: str
    #: `succeeded`, `failed`, `unknown` or `cancelled`.
    status: str
    values: dict[str, DeliveredValue]
    #: The step that has failed, how it has failed, and the end of its output.
    step: str = ""
    reason: str = ""
    last_lines: str = ""
    #: What it has raised, as `exceptions.describe` puts it.
    exception: str = ""


def can_call() -> bool:
    """Whether this process runs a dynamic function that can wait for its calls."""
    return attempt.added_work() in ("calls", "more_calls")


def has_earlier_calls() -> bool:
    """Whether an earlier attempt of this step has made a call."""
    return attempt.added_work() == "more_calls"


class StepChannel:
    """The channel of one attempt. Any thread may use it.

    Requests are only queued until `flush`, so that those which belong together share a commit.
    `on_progress` is called on the channel's thread after each answer, and after a fatal `error`.
    """

    def __init__(self, on_progress: Callable[[list[Delivery]], None] | None = None) -> None:
        self.error: StepError | None = None
        #: One past the number of the step's last delivery, at the time of the first answer.
        self.first_delivery_end: int | None = None
        #: Whether calls are accepted although the step is being stopped.
        self.may_clean_up = False

        self._on_progress = on_progress
        # A resident process may have the token of its next step before the thread has ended.
        self._address = data.Address()
        self._changed = threading.Condition()
        self._accepted = 0
        self._unaccepted: deque[bytes] = deque()
        #: What the current connection has yet to write.
        self._unsent = bytearray()
        self._connection: Any = None
        self._next_delivery = 0
        self._yielded = 0
        self._yield_limit = _INITIAL_YIELD_LIMIT
        self._is_waiting = False
        self._has_waited = False
        self._has_warned = False
        self._is_closed = False

        self._wake_sender, self._wake_receiver = _socket.socketpair()
        self._wake_sender.setblocking(False)
        # Connect before the step's code continues, since that may keep other threads from running.
        self._connect(deadline=time.monotonic() + data.RECONNECT_SECONDS)
        self._thread = threading.Thread(target=self._serve, name="dagmar-channel", daemon=True)
        self._thread.start()

    def define(self, definition: str, document: Any) -> None:
        text = step_values.for_request(document, "the task")
        self._queue({"define": {"definition": definition, "document": text}})

    def call(
        self,
        key: str,
        definition: str,
        arguments: dict[str, Any],
        producers: list[str],
        has_explicit_key: bool,
        repeats: str | None,
        ends_seen: int,
        is_unwinding: bool,
    ) -> None:
        texts = {name: step_values.for_request(value, name) for name, value in arguments.items()}
        call = {
            "key": key,
            "definition": definition,
            "arguments": texts,
            "producers": producers,
            "has_explicit_key": has_explicit_key,
            "repeats": repeats,
            "ends_seen": ends_seen,
            "is_unwinding": is_unwinding,
        }
        self._queue({"call": call})

    def cancel(self, key: str) -> None:
        self._queue({"cancel": key})

    def ask_to_clean_up(self) -> None:
        """Blocks until `may_clean_up` has the answer, if there is one in time."""
        with self._changed:
            self._queue("clean_up")
            # The coordinator has ignored the requests since the stop.
            self._queue_waiting()
            self.flush()
            self._changed.wait_for(
                lambda: not self._unaccepted or self.error is not None, _CLEANUP_ANSWER_SECONDS
            )

    def report_exception(self, unwinding_call: str | None) -> None:
        """Tells that the function has raised, so that a further attempt starts afresh."""
        self._queue({"raised": {"unwinding_call": unwinding_call}})

    def add_item(self, text: str) -> None:
        """`text` is the JSON of an item whose data is stored."""
        self._yielded += 1
        self._queue({"yield": text})

    def end_items(self) -> None:
        self._queue("end_of_items")

    def set_waiting(self, is_waiting: bool) -> None:
        """Leaves the step's CPUs to other steps, or takes them back."""
        with self._changed:
            if is_waiting != self._is_waiting:
                self._is_waiting = is_waiting
                self._has_waited = True
                self._queue_waiting()

    def flush(self) -> None:
        """Sends the queued requests, without blocking."""
        with self._changed:
            self._write()
            if self._unsent:
                self._wake()

    def may_yield(self) -> bool:
        """Whether the consumers and the coordinator are ready for another item."""
        return self._yielded < self._yield_limit and len(self._unaccepted) < _UNACCEPTED_ITEMS_MAX

    def wait_for_consumers(self) -> None:
        """Blocks without the step's CPUs, until another item may be yielded."""
        self.set_waiting(True)
        self._wait_until(self.may_yield)
        self.set_waiting(False)
        self.flush()

    def drain(self) -> None:
        """Blocks until all requests are in the log. Nobody would resend them after the step."""
        self._wait_until(lambda: not self._unaccepted)

    def close(self) -> None:
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
            self._wake()

    def _queue(self, request: object) -> None:
        line = json.dumps(request).encode() + b"\n"
        with self._changed:
            self._unaccepted.append(line)
            self._unsent += line

    def _queue_waiting(self) -> None:
        self._queue("wait" if self._is_waiting else "resume")

    def _wait_until(self, is_ready: Callable[[], bool]) -> None:
        self.flush()
        with self._changed:
            while not is_ready():
                if self.error is not None:
                    raise self.error
                if self._is_closed:
                    raise StepError("the step has ended")
                self._changed.wait()

    def _write(self) -> None:
        """Writes as much as the socket takes. The caller holds the lock."""
        if self._connection is None or not self._unsent:
            return
        try:
            sent = self._connection.send(self._unsent, _socket.MSG_DONTWAIT | _socket.MSG_NOSIGNAL)
            del self._unsent[:sent]
        except (BlockingIOError, ConnectionError):
            # The channel's thread deals with a socket that is full or broken.
            pass
        except Cancelled:
            # How much was written is unknown, so a cleanup needs a new connection.
            with suppress(OSError):
                self._connection.shutdown(_socket.SHUT_RDWR)
            raise

    def _wake(self) -> None:
        # This fails if the thread has ended, or has yet to read earlier wakeups.
        with suppress(OSError):
            self._wake_sender.send(b"\0", _socket.MSG_NOSIGNAL)

    # Connecting

    def _connect(self, deadline: float | None) -> None:
        while not self._is_closed:
            try:
                if self._try_connect():
                    return
            except data.DisconnectedError as error:
                if deadline is not None and time.monotonic() > deadline:
                    raise StepError(
                        f"cannot reach the worker: {error}. A function that an executor plugin"
                        " starts on another host cannot wait for tasks"
                    ) from None
            time.sleep(data.RECONNECT_DELAY)

    def _try_connect(self) -> bool:
        """Returns false if the worker is busy."""
        position = {"next_request": self._accepted, "next_delivery": self._next_delivery}
        connection = _socket.socket(_socket.AF_UNIX)
        try:
            data.connect(connection, self._address, {"channel": position})
            if "busy" in _receive(connection):
                return False
            with self._changed:
                self._connection = connection
                self._unsent = bytearray().join(self._unaccepted)
                if self._has_waited:
                    # A new daemon does not know whether this process needs its CPUs.
                    self._queue_waiting()
            return True
        finally:
            if self._connection is not connection:
                connection.close()

    def _disconnect(self) -> None:
        with self._changed:
            if self._connection is not None:
                self._connection.close()
                self._connection = None

    # The channel's thread

    def _serve(self) -> None:
        # A signal that this thread received would not interrupt the step's code.
        _signal.pthread_sigmask(_signal.SIG_BLOCK, [_signal.SIGTERM, _signal.SIGINT])
        try:
            while not self._is_closed:
                try:
                    self._exchange()
                except data.DisconnectedError:
                    self._disconnect()
                    time.sleep(data.RECONNECT_DELAY)
                    # The supervisor ends this process if no daemon comes back.
                    self._connect(deadline=None)
        except StepError as error:
            self._fail(error)
        except Exception as error:
            self._fail(StepError(f"the connection to the worker has failed: {error!r}"))
        finally:
            with self._changed:
                self._disconnect()
                self._wake_sender.close()
                self._wake_receiver.close()

    def _exchange(self) -> None:
        """Waits until there is something to read or to write, and does that."""
        poller = select.poll()
        poller.register(self._wake_receiver, select.POLLIN)
        poller.register(self._connection, select.POLLIN | (select.POLLOUT if self._unsent else 0))
        for descriptor, events in poller.poll():
            if descriptor == self._wake_receiver.fileno():
                self._wake_receiver.recv(4096)
                continue
            if events & select.POLLOUT:
                with self._changed:
                    self._write()
            if events & ~select.POLLOUT:
                self._on_answer(_receive(self._connection))

    def _on_answer(self, answer: dict[str, Any]) -> None:
        if answer["has_secret"] and not self._has_warned:
            self._has_warned = True
            step_values.warn_about_secret("an argument or an item")

        deliveries = [_delivery(fields) for fields in answer["deliveries"]]
        with self._changed:
            while self._accepted < answer["accepted"]:
                self._unaccepted.popleft()
                self._accepted += 1
            self._yield_limit = answer["yield_limit"]
            self.may_clean_up = answer["may_clean_up"]
            self._next_delivery = answer["next_delivery"]
            if self.first_delivery_end is None:
                self.first_delivery_end = answer["delivery_end"]
            self._changed.notify_all()
        self._report(deliveries)

    def _fail(self, error: StepError) -> None:
        with self._changed:
            self.error = error
            self._changed.notify_all()
        self._report([])

    def _report(self, deliveries: list[Delivery]) -> None:
        if self._on_progress is not None and not self._is_closed:
            self._on_progress(deliveries)


def _receive(connection: Any) -> dict[str, Any]:
    reply, _ = data.next_reply(connection)
    if "error" in reply:
        raise StepError(f"cannot add work to the run: {reply['error']}")
    return reply


def _delivery(fields: dict[str, Any]) -> Delivery:
    values = {
        value["name"]: DeliveredValue(value["name"], value["text"], value["signature"])
        for value in fields.get("values", ())
    }
    return Delivery(
        fields["number"],
        fields["key"],
        fields["status"],
        values,
        fields.get("step", ""),
        fields.get("reason", ""),
        fields.get("last_lines", ""),
        fields.get("exception", ""),
    )
