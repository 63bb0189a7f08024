"""Parameters that refer to files, directories and objects, which the worker sends on demand.

`worker/files/src/data_socket.rs` describes the protocol.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any, BinaryIO

from dagmar.runtime import attempt, objects, tracing, values
from dagmar.runtime.attempt import private_directory as private_directory
from dagmar.runtime.parameters import INPUTS
from dagmar.runtime.values import REFERENCE_KEY, references

#: For how many seconds a step waits for its worker to restart.
RECONNECT_SECONDS = 120
RECONNECT_DELAY = 0.1
_BUSY_DELAY = 0.02
_LENGTH_BYTES = 4
_DESCRIPTOR_BYTES = 4

#: The parameter that says which others come from one result. It is a list of results, each a list
#: of its parts, each a list of the parameters that have this part. Equal bytes could not tell.
RESULTS = "_results"

#: Handles one reply, and the file that is attached to it.
Receiver = Callable[[dict[str, Any], Any], Any]


class FetchError(OSError):
    """The worker could not provide the requested data."""


class DisconnectedError(Exception):
    """The worker is not there, or has ended in the middle of a request."""


class Address:
    """The socket of the worker, and the token with which the current attempt identifies itself."""

    def __init__(self) -> None:
        self.socket = os.environ["DAGMAR_DATA_SOCKET"]
        self.token = os.environ.get("DAGMAR_DATA_TOKEN")


class Request:
    """A message to the worker, and the JSON of a value that follows it.

    `action` completes the words "cannot ..." in an error.
    """

    def __init__(self, message: dict[str, Any], action: str, value: bytes = b"") -> None:
        self.message = {**message, "value_bytes": len(value)}
        self.action = action
        self.value = value


def encoder(*, is_result: bool = False) -> values.Encoder:
    """An encoder for the outputs of this step."""
    # In a pipeline file, the engine may have to read the JSON, as for a generated section.
    keeps_identity = attempt.conversion == attempt.NONE
    directory = private_directory("objects")
    return values.Encoder(directory, is_result=is_result, keeps_identity=keeps_identity)


class Loader:
    """Loads the parameters for one call, and each stored result among them only once.

    `is_argument` means that the step's function has not started, so that another worker can take
    the step if this one cannot fetch the data. `prefix` starts the parameters of a constructor.
    """

    def __init__(self, is_argument: bool, prefix: str = "") -> None:
        self.is_argument = is_argument and not attempt.is_relaunched
        #: By the first parameter that has the value.
        self._values: dict[str, Any] = {}
        self._first_names: dict[str, str] = {}
        self._objects: dict[str, values.LoadedObjects] = {}
        if attempt.conversion == attempt.NONE and INPUTS.has(prefix + RESULTS):
            for result in INPUTS.get(prefix + RESULTS):
                loaded: values.LoadedObjects = {}
                for part in result:
                    self._first_names.update(dict.fromkeys(part, part[0]))
                    self._objects.update(dict.fromkeys(part, loaded))

    def load(self, name: str) -> Any:
        """The parameter `name`, with paths and objects in place of references."""
        key = self._first_names.get(name, name)
        if key not in self._values:
            stored, may_be_encoded = _stored(name)
            self._values[key] = self.decode(name, stored) if may_be_encoded else stored
        return self._values[key]

    def decode(self, name: str, stored: Any) -> Any:
        return values.decode(stored, _WorkerSource(name, stored, self), self._objects.get(name))


def load(name: str, is_argument: bool = False) -> Any:
    return Loader(is_argument).load(name)


def decode(name: str, stored: Any) -> Any:
    return Loader(is_argument=False).decode(name, stored)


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

    def __init__(self, name: str, stored: Any, loader: Loader) -> None:
        self._loader = loader
        self._received: dict[str, list[Any]] = {}
        if any(references(stored)):
            subject = "argument" if loader.is_argument else "parameter"
            for key, item in _provided(stored) or request(subject, name, _receive):
                self._received.setdefault(key, []).append(item)

    def parameter(self, name: str) -> Any:
        return self._loader.load(name)

    def stored(self, name: str) -> Any:
        return _stored(name)[0]

    def path(self, reference: dict[str, Any]) -> Any:
        if not (items := self._received.get(key_of(reference))):
            raise FetchError(f"not a valid reference to stored data: {reference}")
        return items.pop()

    pickle = path


def _provided(value: Any) -> list[tuple[str, Any]]:
    """Loads the data of a value, if the worker has provided it before the step started."""
    try:
        with open(private_directory("provided.json"), "rb") as listing:
            replies = {key_of(reply["reference"]): reply for reply in json.load(listing)}
    except FileNotFoundError:
        return []
    loaded = []
    for reference in references(value):
        reply = replies.get(key_of(reference))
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


def key_of(reference: dict[str, Any]) -> str:
    return repr([reference.get(key) for key in (REFERENCE_KEY, "sha256", "name", "executable")])


def _receive(reply: dict[str, Any], file: BinaryIO | None) -> tuple[str, Any]:
    if file is not None:
        return key_of(reply["reference"]), objects.content_of(file)
    attempt.current().inputs.add(path := path_in(reply))
    tracing.own(path)
    return key_of(reply["reference"]), path


def path_in(reply: dict[str, Any]) -> str:
    return os.fsdecode(bytes(reply["path"]))


def has_worker() -> bool:
    return "DAGMAR_DATA_SOCKET" in os.environ


def request(subject: str, name: str, receive: Receiver) -> list[Any]:
    """Asks the worker for data, and returns what `receive` makes of each reply."""
    return exchange(Request({subject: name}, f"fetch `{name}`"), receive)


def exchange(
    request: Request, receive: Receiver, before_try: Callable[[], None] | None = None
) -> list[Any]:
    """Repeats a request until it is served. `before_try` undoes what an earlier try has done."""
    if not has_worker():
        raise FetchError(f"cannot {request.action}: this process is not a step of a run")
    deadline = None
    while True:
        if before_try is not None:
            before_try()
        try:
            results = _try_exchange(request, receive)
        except DisconnectedError as error:
            deadline = deadline or time.monotonic() + RECONNECT_SECONDS
            if time.monotonic() > deadline:
                raise FetchError(
                    f"cannot {request.action}: cannot reach the worker: {error}. A step that an"
                    " executor plugin starts on another host cannot fetch data on demand; list"
                    " the files under `catalog.get` instead"
                ) from None
            time.sleep(RECONNECT_DELAY)
            continue

        if results is not None:
            return results
        # An outage of the store can last for hours, in which the worker may restart several times.
        deadline = None
        time.sleep(_BUSY_DELAY)


def _try_exchange(request: Request, receive: Receiver) -> list[Any] | None:
    """Returns None if the worker serves too many requests, or waits for the store."""
    # `socket` would import several more modules.
    import _socket

    connection = _socket.socket(_socket.AF_UNIX)
    results: list[Any] = []
    try:
        connect(connection, Address(), request.message)
        while True:
            reply, file = next_reply(connection)
            if "busy" in reply:
                return None
            if "error" in reply:
                raise FetchError(f"cannot {request.action}: {reply['error']}")
            if "ready" in reply:
                _send(connection, request.value)
                continue
            if "end" in reply:
                return results
            try:
                results.append(receive(reply, file))
            finally:
                if file is not None:
                    file.close()
    finally:
        connection.close()


def connect(connection: Any, address: Address, message: dict[str, Any]) -> None:
    directory, name = os.path.split(address.socket)
    try:
        # The address of a socket has at most 107 bytes.
        parent = os.open(directory, os.O_PATH)
        try:
            connection.settimeout(None)
            connection.connect(f"/proc/self/fd/{parent}/{name}")
        finally:
            os.close(parent)
    except OSError as error:
        raise DisconnectedError(error.strerror) from None
    _send(connection, json.dumps({"token": address.token, **message}).encode() + b"\n")


def announce_object(path: str) -> None:
    """Lets the worker hash a file while it is written."""
    import _socket

    with closing(_socket.socket(_socket.AF_UNIX)) as connection, suppress(DisconnectedError):
        connect(connection, Address(), {"growing_object": os.path.basename(path)})


def _send(connection: Any, data: bytes) -> None:
    """If the worker has hung up, the next read finds its reason or the end of the connection."""
    import _socket

    try:
        connection.sendall(data, _socket.MSG_NOSIGNAL)
    except (BrokenPipeError, ConnectionResetError):
        pass


def next_reply(connection: Any) -> tuple[dict[str, Any], BinaryIO | None]:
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
        raise DisconnectedError(error.strerror) from None
    return json.loads(text), file


def _read(connection: Any, length: int, start: bytes) -> bytearray:
    data = bytearray(start)
    while len(data) < length:
        chunk = connection.recv(length - len(data))
        if not chunk:
            raise ConnectionResetError(0, "the connection was closed")
        data += chunk
    return data
