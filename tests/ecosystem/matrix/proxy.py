"""A TCP proxy that makes a server unavailable without the cost of restarting it."""

import contextlib
import select
import socket
import threading
from collections.abc import Callable

from matrix.processes import free_port


class Proxy:
    def __init__(self, server_port: int) -> None:
        self.is_up = True
        self.on_refusal: Callable[[], None] = lambda: None
        #: If set, the server answers this often. Its next answer is lost, and it is then down.
        self.answers_left: int | None = None

        port = free_port()
        self.address = f"127.0.0.1:{port}"
        self._server_port = server_port
        self._listener = socket.create_server(("127.0.0.1", port))
        threading.Thread(target=self._accept, daemon=True).start()

    def restore(self) -> None:
        self.answers_left = None
        self.on_refusal = lambda: None
        self.is_up = True

    def _accept(self) -> None:
        while True:
            client, _ = self._listener.accept()
            threading.Thread(target=self._serve, args=[client], daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        server = socket.create_connection(("127.0.0.1", self._server_port))
        with client, server, contextlib.suppress(ConnectionError):
            for end in (client, server):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._relay(client, server)

    def _relay(self, client: socket.socket, server: socket.socket) -> None:
        last_sender = None
        while True:
            [sender, *_], _, _ = select.select([client, server], [], [])
            data = sender.recv(1 << 16)
            if not data:
                return
            if sender is server and last_sender is client:
                self._count_answer()
            # Checked for each message, so that an outage also breaks pooled connections.
            if not self.is_up:
                self.on_refusal()
                return

            receiver = server if sender is client else client
            receiver.sendall(data)
            last_sender = sender

    def _count_answer(self) -> None:
        if self.answers_left is not None:
            self.answers_left -= 1
            self.is_up = self.answers_left >= 0
