"""The format of objects, and the client of the worker's data socket."""

import json
import socket
import threading
from pathlib import Path
from typing import Any

import numpy
import pytest

from dagmar.runtime import data, objects, parameters


@pytest.mark.parametrize("length", [1, 1000, 500_000])
def test_arrays_are_writable_and_leave_their_file_intact(tmp_path: Path, length: int) -> None:
    path, array = tmp_path / "object", numpy.arange(length)
    with path.open("wb") as file:
        objects.write("x", {"a": array, "b": array[::2], "c": array + 1}, file)
    for _ in range(2):
        with path.open("rb") as stored:
            loaded = objects.read(stored)
        assert [int(item[-1]) for item in loaded.values()] == [length - 1, array[::2][-1], length]
        loaded["a"][-1] = -1
    if length == 500_000:
        assert loaded["c"].ctypes.data % 64 == 0


def test_request_is_repeated_if_the_worker_ends_or_is_busy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = tmp_path / ("long" * 40)
    directory.mkdir()
    monkeypatch.chdir(directory)
    pickled = {"dagmar_data": "object", "type": "set", "sha256": "1"}
    file = {"dagmar_data": "file", "name": "a.txt", "sha256": "2"}
    Path("parameters").write_text(json.dumps({"x": [pickled, file, pickled], "y": [1]}))
    with open("object", "wb") as blob:
        objects.write("x", {1}, blob)
    monkeypatch.setenv("DAGMAR_PARAMETERS", str(directory / "parameters"))
    monkeypatch.setenv("DAGMAR_DATA_SOCKET", str(directory / "socket"))
    object_reply: dict[str, Any] = {"reference": pickled}
    replies = [object_reply, {"reference": file, "path": list(b"/in/a.txt")}, object_reply]

    def serve(listener: socket.socket) -> None:
        for messages in (replies[:1], [{"busy": True}], [*replies, {"end": True}]):
            with listener.accept()[0] as connection:
                connection.recv(1000)
                for message in messages:
                    text = json.dumps(message).encode()
                    with open("object", "rb") as attached:
                        fds = [attached.fileno()] if message is object_reply else []
                        socket.send_fds(connection, [len(text).to_bytes(4, "big") + text], fds)
                    if fds:
                        connection.recv(1)

    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("socket")
        listener.listen()
        threading.Thread(target=serve, args=[listener], daemon=True).start()
        parameters.reset()
        try:
            assert data.load("y") == [1]
            first, path, second = data.load("x")
        finally:
            parameters.reset()
    assert (first, path, second) == ({1}, Path("/in/a.txt"), {1})
    assert first is not second


def test_only_a_large_result_is_announced_and_it_needs_no_worker(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DAGMAR_SCRATCH", str(tmp_path))
    monkeypatch.setenv("DAGMAR_DATA_SOCKET", str(tmp_path / "socket"))
    large = [numpy.zeros(10 << 20, "u1") for _ in range(3)]
    data.encoder(is_result=True).encode(large, "x")

    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("socket")
        listener.listen()
        listener.setblocking(False)
        data.encoder().encode(large, "x")
        data.encoder(is_result=True).encode(large[0], "x")
        encoded = data.encoder(is_result=True).encode(large, "x")
        with listener.accept()[0] as connection:
            assert json.loads(connection.recv(1000))["growing_object"] in json.dumps(encoded)
        with pytest.raises(BlockingIOError):
            listener.accept()


def test_a_long_wait_outlasts_several_restarts(monkeypatch: pytest.MonkeyPatch) -> None:
    events = ["restart", "busy", "restart", "end"]

    def exchange(*_: Any) -> Any:
        event = events.pop(0)
        if event == "restart":
            raise data.DisconnectedError
        return None if event == "busy" else [1]

    monkeypatch.setenv("DAGMAR_DATA_SOCKET", "socket")
    monkeypatch.setattr(data, "_try_exchange", exchange)
    # An hour passes with each event.
    monkeypatch.setattr("time.monotonic", lambda: (4 - len(events)) * 3600)
    assert data.request("parameter", "x", lambda *_: None) == [1]
