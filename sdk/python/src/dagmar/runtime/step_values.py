"""The values that a step sends and receives while it runs: arguments, items and results of calls.

The coordinator handles only short JSON. Files, pickles and long texts are stored by the worker
first, and travel as references. `worker/files/src/data_socket/values.rs` is the other side.
"""

from __future__ import annotations

import json
import os
import re
import sys
from typing import Any, BinaryIO

from dagmar.runtime import attempt, data, objects, values

#: A longer text is stored (`LARGE_VALUE_BYTES` in `common/types/src/limits.rs`).
_INLINE_BYTES_MAX = 16 << 10
#: These patterns cannot match inside a JSON string, where quotes are escaped.
_MARKER = re.compile(r'\{"dagmar_(?:path|pickle)": ("(?:[^"\\]|\\.)*")')
_STORED_TEXT = re.compile(r'\{"dagmar_value": "([0-9a-f]{64})"[^}]*\}')
_STORED_DATA = f'{{"{values.REFERENCE_KEY}": '

to_text = json.JSONEncoder(ensure_ascii=False).encode


def store(encoded: Any, name: str) -> Any:
    """Stores the files and pickles of an encoded value, and returns it with references to them."""
    text = to_text(encoded)
    return json.loads(store_data(text, name)) if _MARKER.search(text) else encoded


def for_request(encoded: Any, name: str) -> str:
    """The short JSON that stands for an encoded value in a request."""
    return shorten(store_data(to_text(encoded), name), name)


def store_data(text: str, name: str) -> str:
    """Like `store`, for the JSON of a value."""
    return _ask_to_store("store_data", text, name) if _MARKER.search(text) else text


def shorten(text: str, name: str) -> str:
    """Replaces a long text by a reference to it."""
    is_long = len(_to_bytes(text)) > _INLINE_BYTES_MAX
    return _ask_to_store("store_text", text, name) if is_long else text


def remove_copies(text: str) -> None:
    """Removes the pickles and the copies of files that the encoder has made for a value."""
    for path in map(json.loads, set(_MARKER.findall(text))):
        directory = attempt.private_directory("objects")
        parent = os.path.dirname(path)
        if parent == directory:
            os.remove(path)
        elif os.path.dirname(parent) == directory:
            _remove_tree(parent)


def _remove_tree(path: str) -> None:
    # It loads the libraries for compression, and most steps send no files.
    import shutil

    shutil.rmtree(path, ignore_errors=True)


def warn_about_secret(what: str) -> None:
    print(f"dagmar: {what} contains a secret, which other steps will see as ***", file=sys.stderr)


def _ask_to_store(subject: str, text: str, name: str) -> str:
    request = data.Request({subject: name}, f"store `{name}`", _to_bytes(text))
    replies = data.exchange(request, lambda reply, _file: reply)
    if "has_secret" in replies[0]:
        warn_about_secret(f"`{name}`")
    return str(replies[-1]["value"])


def _to_bytes(text: str) -> bytes:
    return text.encode("utf-8", "surrogatepass")


class DeliveredValue:
    """A value that a call has returned. Its data is fetched only by `load`."""

    __slots__ = ("_name", "_signature", "_text")

    def __init__(self, name: str, text: str, signature: str) -> None:
        self._name = name
        self._text = text
        self._signature = signature

    @property
    def encoded(self) -> Any:
        """The value in the form in which it can be passed to another call."""
        return json.loads(self._text)

    def resolved(self) -> Any:
        """The encoded value, with its long parts in place of the references to them."""
        download = _Download()
        if _STORED_TEXT.search(self._text):
            self._fetch("result_texts", download)
        return download.resolve(self._text)

    def load(self, loaded: values.LoadedObjects | None = None) -> Any:
        """The decoded value. Its files are copies in the step's scratch directory."""
        if '"dagmar_' not in self._text:
            return self.encoded
        download = _Download()
        if _STORED_DATA in self._text or _STORED_TEXT.search(self._text):
            self._fetch("result_data", download)
        return values.decode(download.resolve(self._text), download, loaded)

    def _fetch(self, subject: str, download: _Download) -> None:
        action = f"fetch `{self._name}`"
        request = data.Request({subject: self._signature}, action, _to_bytes(self._text))
        data.exchange(request, download.receive, before_try=download.discard)


class _Download:
    """Receives the data of one value, and then provides it to the decoder."""

    def __init__(self) -> None:
        self._texts: dict[str, str] = {}
        #: A path or the content of a pickle for each occurrence of a reference.
        self._contents: dict[str, list[Any]] = {}
        #: One for each file or directory, because their names can be equal.
        self._directories: list[str] = []

    def receive(self, reply: dict[str, Any], file: Any) -> None:
        if "text" in reply:
            self._texts[reply["text"]] = str(objects.content_of(file), "utf-8")
        elif "reference" in reply:
            content = self._choose_path(reply) if file is None else objects.content_of(file)
            self._contents.setdefault(data.key_of(reply["reference"]), []).append(content)
        else:
            _create_entry(os.path.join(self._directories[-1], data.path_in(reply)), reply, file)

    def discard(self) -> None:
        """Drops what an interrupted request has received."""
        self._contents.clear()
        while self._directories:
            _remove_tree(self._directories.pop())

    def resolve(self, text: str) -> Any:
        return json.loads(_STORED_TEXT.sub(lambda match: self._texts[match[1]], text))

    def path(self, reference: dict[str, Any]) -> Any:
        if not (contents := self._contents.get(data.key_of(reference))):
            raise data.FetchError(f"not a valid reference to stored data: {reference}")
        return contents.pop()

    pickle = path

    def parameter(self, name: str) -> Any:
        raise data.FetchError(f"the result of a call cannot refer to the parameter `{name}`")

    stored = parameter

    def _choose_path(self, reply: dict[str, Any]) -> str:
        directory = os.path.join(attempt.scratch_directory(), ".results", os.urandom(12).hex())
        self._directories.append(directory)
        return os.path.join(directory, data.path_in(reply))


def _create_entry(path: str, reply: dict[str, Any], file: BinaryIO | None) -> None:
    """Creates a file, a link or an empty directory."""
    os.makedirs(os.path.dirname(path), exist_ok=True)
    if "target" in reply:
        os.symlink(os.fsdecode(bytes(reply["target"])), path)
    elif file is None:
        os.makedirs(path, exist_ok=True)
    else:
        import shutil

        file.seek(0)
        with open(path, "xb") as copy:
            shutil.copyfileobj(file, copy)
        os.chmod(path, 0o755 if reply["is_executable"] else 0o644)
