"""The socket to the supervisor.

`worker/supervisor/src/shared_processes/messages.rs` describes the messages.
"""

from __future__ import annotations

import mmap
import os
import socket
import struct
import threading
from collections import deque

from dagmar.runtime import usage

_FINISHED = 0
_LOADED = 1
STDOUT = 2
STDERR = 3

_HEADER = struct.Struct("=BQH")
_LENGTH = struct.Struct("=I")
_PAYLOAD_BYTES_MAX = 0xFFFF
_READ_BYTES = 1 << 16


class Connection:
    def __init__(self, descriptor: int) -> None:
        self.socket = socket.socket(fileno=descriptor)
        self.socket.settimeout(None)
        self._received = bytearray()
        self._unsent: deque[bytes] = deque()
        self._is_sending = False
        self._lock = threading.RLock()

    def receive_probe(self) -> None:
        """Call it after the import, during which another interpreter may replace this one."""
        _, (file,), _, _ = socket.recv_fds(self.socket, 1, 1)
        self._probe = memoryview(mmap.mmap(file, 0)).cast("Q")
        os.close(file)

    def set_item_on_loop(self, fence: int | None) -> None:
        """Lets the supervisor see whose code is running, even if that code never yields."""
        if fence is not None:
            self._probe[1] = fence
        self._probe[0] = fence is not None

    def receive(self) -> list[list[bytes]] | None:
        """The strings of each message that has arrived. None if the process is to exit."""
        if not (chunk := self.socket.recv(_READ_BYTES)):
            return None
        self._received += chunk

        messages = []
        while len(self._received) >= _LENGTH.size:
            end = _LENGTH.size + _LENGTH.unpack_from(self._received)[0]
            if len(self._received) < end:
                break
            messages.append(bytes(self._received[_LENGTH.size : end - 1]).split(b"\0"))
            del self._received[:end]
        return messages

    def send_loaded(self, fence: int) -> None:
        self._send(_LOADED, fence, b"")

    def send_finished(self, fence: int, exit_code: int) -> None:
        self._send(_FINISHED, fence, bytes([exit_code]) + usage.so_far())

    def send_output(self, stream: int, fence: int, data: bytes) -> None:
        for start in range(0, len(data), _PAYLOAD_BYTES_MAX):
            self._send(stream, fence, data[start : start + _PAYLOAD_BYTES_MAX])

    def _send(self, kind: int, fence: int, payload: bytes) -> None:
        with self._lock:
            self._unsent.append(_HEADER.pack(kind, fence, len(payload)) + payload)
            # A signal handler can print in the middle of a message. Its text has to wait.
            if self._is_sending:
                return
            self._is_sending = True
            try:
                while self._unsent:
                    self.socket.sendall(self._unsent.popleft())
            finally:
                self._is_sending = False
