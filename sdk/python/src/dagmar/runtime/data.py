"""Parameters that refer to files, directories and objects, which the worker sends on demand.

`worker/src/stages/data_socket.rs` describes the protocol.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable
from typing import Any, BinaryIO

from dagmar.runtime import attempt, objects, tracing, values
from dagmar.runtime.attempt import private_directory as private_directory
from dagmar.runtime.parameters import INPUTS
from dagmar.runtime.values import REFERENCE_KEY, references

#: For how many seconds a step waits for its worker to restart.
_RECONNECT_SECONDS = 120
_RECONNECT_DELAY = 0.1
_BUSY_DELAY = 0.02
_LENGTH_BYTES = 4
_DESCRIPTOR_BYTES = 4

#: Handles one reply, and the file that is attached to it.
Receiver = Callable[[dict[str, Any], Any], Any]


class FetchError(OSError):
    """The worker could not provide the requested data."""


class _DisconnectedError(Exception):
    """The worker is not there, or has ended in the middle of a request."""


def encoder() -> values.Encoder:
    """An encoder for the outputs of this step."""
    return values.Encoder(private_directory("objects"))


def load(name: str, is_argument: bool = False) -> Any:
    """The parameter `name`, with paths and objects in place of references.

    `is_argument` means that the step's function has not started, so that another worker can take
    the step if this one cannot fetch the data.
    """
    stored, may_be_encoded = _stored(name)
    return decode(name, stored, is_argument) if may_be_encoded else stored


def decode(name: str, stored: Any, is_argument: bool = False) -> Any:
    return values.decode(stored, _WorkerSource(name, stored, is_argument))


def _stored(name: str) -> tuple[Any, bool]:
    """The encoded value of a parameter, and false if that is certainly the value itself."""
    stored = INPUTS.get(name)
    if not attempt.is_function and attempt.scratch_directory():
        try:
            with open(private_directory("objects.json"), "rb") as file:
                return json.load(file)[name], True
        except (FileNotFoundError, KeyError):
            pass
    return stored, INPUTS.mentions(name, '"dagmar_')


class _WorkerSource:
    """The data in one parameter, which is requested at once."""

    def __init__(self, name: str, stored: Any, is_argument: bool) -> None:
        self._is_argument = is_argument
        self._received: dict[str, list[Any]] = {}
        if any(references(stored)):
            subject = "argument" if is_argument else "parameter"
            for key, item in _provided(stored) or request(subject, name, _receive):
                self._received.setdefault(key, []).append(item)

    def parameter(self, name: str) -> Any:
        return load(name, self._is_argument)

    def stored(self, name: str) -> Any:
        return _stored(name)[0]

    def path(self, reference: dict[str, Any]) -> Any:
        if not (items := self._received.get(_key(reference))):
            raise FetchError(f"not a valid reference to stored data: {reference}")
        return items.pop()

    pickle = path


def _provided(value: Any) -> list[tuple[str, Any]]:
    """Loads the data of a value, if the worker has provided it before the step started."""
    try:
        with open(private_directory("provided.json"), "rb") as listing:
            replies = {_key(reply["reference"]): reply for reply in json.load(listing)}
    except FileNotFoundError:
        return []
    loaded = []
    for reference in references(value):
        reply = replies.get(_key(reference))
        if reply is None:
            return []
        if reference[REFERENCE_KEY] == "object":
            with open(path_in(reply), "rb") as file:
                loaded.append(_receive(reply, file))
        else:
            loaded.append(_receive(reply, None))
    return loaded


def names() -> list[str]:
    """The parameters for code that takes all. An item gets only its own part of a map's data."""
    return [name for name in INPUTS.all() if not (INPUTS.is_map_list(name) and is_encoded(name))]


def has_objects(name: str) -> bool:
    """Whether a parameter has a pickle in it."""
    if not INPUTS.has(name):
        return False
    stored, may_be_encoded = _stored(name)
    return may_be_encoded and values.has_objects(stored)


def is_encoded(name: str) -> bool:
    """Whether a parameter is anything but plain JSON."""
    stored, may_be_encoded = _stored(name)
    return may_be_encoded and '{"dagmar_' in json.dumps(stored)


def _key(reference: dict[str, Any]) -> str:
    return repr([reference.get(key) for key in (REFERENCE_KEY, "sha256", "name", "executable")])


def _receive(reply: dict[str, Any], file: BinaryIO | None) -> tuple[str, Any]:
    if file is not None:
        return _key(reply["reference"]), objects.content_of(file)
    attempt.inputs.add(path := path_in(reply))
    tracing.own(path)
    return _key(reply["reference"]), path


def path_in(reply: dict[str, Any]) -> str:
    return os.fsdecode(bytes(reply["path"]))


def has_worker() -> bool:
    return "DAGMAR_DATA_SOCKET" in os.environ


def request(subject: str, name: str, receive: Receiver) -> list[Any]:
    """Asks the worker for data, and returns what `receive` makes of each reply."""
    if not has_worker():
        raise FetchError(f"cannot fetch `{name}`: this process is not a step of a run")
    deadline = None
    while True:
        try:
            results = _try_exchange({subject: name}, name, receive)
        except _DisconnectedError as error:
            deadline = deadline or time.monotonic() + _RECONNECT_SECONDS
            if time.monotonic() > deadline:
                raise FetchError(
                    f"cannot fetch `{name}`: cannot reach the worker: {error}. A step that an"
                    " executor plugin starts on another host cannot fetch data on demand; list"
                    " the files under `catalog.get` instead"
                ) from None
            time.sleep(_RECONNECT_DELAY)
            continue

        if results is not None:
            return results
        # An outage of the store can last for hours, in which the worker may restart several times.
        deadline = None
        time.sleep(_BUSY_DELAY)


def _try_exchange(message: dict[str, Any], name: str, receive: Receiver) -> list[Any] | None:
    """Returns None if the worker serves too many requests, or waits for the store."""
    # `socket` would import several more modules.
    import _socket

    line = json.dumps({"token": os.environ.get("DAGMAR_DATA_TOKEN"), **message}) + "\n"
    connection = _socket.socket(_socket.AF_UNIX)
    results: list[Any] = []
    try:
        _connect(connection, line.encode())
        while True:
            reply, file = _next_reply(connection)
            if "busy" in reply:
                return None
            if "error" in reply:
                raise FetchError(f"cannot fetch `{name}`: {reply['error']}")
            if "end" in reply:
                return results
            try:
                results.append(receive(reply, file))
            finally:
                if file is not None:
                    file.close()
    finally:
        connection.close()


def _connect(connection: Any, line: bytes) -> None:
    directory, name = os.path.split(os.environ["DAGMAR_DATA_SOCKET"])
    try:
        # The address of a socket has at most 107 bytes.
        parent = os.open(directory, os.O_PATH)
        try:
            connection.settimeout(None)
            connection.connect(f"/proc/self/fd/{parent}/{name}")
        finally:
            os.close(parent)
    except OSError as error:
        raise _DisconnectedError(error.strerror) from None
    _send(connection, line)


def _send(connection: Any, data: bytes) -> None:
    """If the worker has hung up, the next read finds its reason or the end of the connection."""
    import _socket

    try:
        connection.sendall(data, _socket.MSG_NOSIGNAL)
    except (BrokenPipeError, ConnectionResetError):
        pass


def _next_reply(connection: Any) -> tuple[dict[str, Any], BinaryIO | None]:
    import _socket

    file = None
    try:
        space = _socket.CMSG_SPACE(_DESCRIPTOR_BYTES)
        start, control, _, _ = connection.recvmsg(_LENGTH_BYTES, space, _socket.MSG_CMSG_CLOEXEC)
        for _, _, descriptor in control:
            file = os.fdopen(int.from_bytes(descriptor, sys.byteorder), "rb")
        length = int.from_bytes(_read(connection, _LENGTH_BYTES, start), "big")
        text = _read(connection, length, b"")
        if file is not None:
            _send(connection, b"\0")
    except OSError as error:
        if file is not None:
            file.close()
        raise _DisconnectedError(error.strerror) from None
    return json.loads(text), file


def _read(connection: Any, length: int, data: bytes) -> bytes:
    while len(data) < length:
        chunk = connection.recv(length - len(data))
        if not chunk:
            raise ConnectionResetError(0, "the connection was closed")
        data += chunk
    return data
