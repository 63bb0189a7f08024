"""The encoding of the values that tasks take and return.

A value is stored as JSON if it would be read back unchanged, and as a pickle otherwise. In the
JSON, an object with one of these keys stands for something else:

- `dagmar_data`: a file, a directory or a pickle in the catalog (`common/types/src/data.rs`).
- `dagmar_path`, `dagmar_pickle`: the same, still on this machine. The engine stores it, and puts a
  `dagmar_data` in its place.
- `dagmar_object`: a pickle. This key has its *view*, the closest JSON, for people and for steps in
  other languages. `pickle` has the pickle, in Base64 or as a reference, and `links` has the values
  that were left out of it. A large pickle without a view or links is only a reference.
  `shared` has the `pickle` and the `links` of the objects that it has in common with other parts
  of the same result, or with other arguments of the same call.
- `dagmar_expression`: a value that is computed from parameters. It has the operation, and `of` has
  the operands.
"""

from __future__ import annotations

import operator
import os
import re
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import cache, partial, reduce
from io import BytesIO
from typing import Any, BinaryIO, Protocol

from dagmar.runtime import attempt, objects

REFERENCE_KEY = "dagmar_data"
PATH_KEY = "dagmar_path"
PICKLE_KEY = "dagmar_pickle"
OBJECT_KEY = "dagmar_object"
EXPRESSION_KEY = "dagmar_expression"
#: The starts of keys that the engine, or its JSON parser, would interpret.
RESERVED_PREFIXES = ("dagmar_", "$serde_json::")

#: Values beyond these limits are pickled, which is faster and has no size limit.
_JSON_BYTES_MAX = 4 << 20
_JSON_DEPTH_MAX = 32
_JSON_INTEGER_MAX = 1 << 63
#: The assumed size of each element, besides the text in it.
_ELEMENT_BYTES = 8
#: A larger pickle gets a file in the catalog.
_INLINE_BYTES_MAX = 1 << 10
#: The worker hashes a larger result while it is written.
_ANNOUNCED_BYTES = 16 << 20
#: For how long a client keeps a pickle that no pipeline has used again. Uploads take far less.
_CLIENT_PICKLE_SECONDS = 24 * 3600
_INFINITY = float("inf")
SCALAR_TYPES = (type(None), bool, int, float, str, bytes)
#: Just below the size at which the engine ends a list of failed items (`FAILED_ITEMS_BYTES_MAX`).
_FAILURES_BYTES_MAX = 1_000_000


def _files(directory: Any, pattern: str) -> list[Any]:
    """The files of a directory that a map would get."""
    return [path for path in directory.glob(pattern) if not path.is_dir()]


def _items(collection: Any) -> list[Any]:
    """What a map iterates over."""
    return _files(collection, "**/*") if isinstance(collection, os.PathLike) else list(collection)


def _zip(columns: dict[str, list[Any]]) -> list[dict[str, Any]]:
    if len({len(column) for column in columns.values()}) > 1:
        lengths = ", ".join(f"`{name}` has {len(column)}" for name, column in columns.items())
        raise ValueError(f"`dg.zip` needs the same number of items in each argument, but {lengths}")
    return [dict(zip(columns, row)) for row in zip(*columns.values())]


def failed_indices(failures: list[Any]) -> list[int]:
    """The indices in the encoded list of a map's failed items, which need not be fetched."""
    import json

    if len(json.dumps(failures, ensure_ascii=False).encode()) >= _FAILURES_BYTES_MAX:
        raise ValueError(
            "`fill` cannot keep the positions of the results, because the list of the failed items"
            " exceeds 1 MB; catch the error in the task and return a placeholder instead"
        )
    return [it["index"] for it in failures]


def _fill(results: list[Any], indices: list[int], fill: Any) -> list[Any]:
    failed, remaining = set(indices), iter(results)
    count = len(results) + len(failed)
    return [fill if index in failed else next(remaining) for index in range(count)]


def to_text(value: Any) -> Any:
    """The text for a date, a time or a member of an enum. Any other value is returned as it is."""
    if hasattr(type(value), "__members__"):
        has_text_values = all(type(member.value) is str for member in type(value))
        return value.value if has_text_values else value.name
    return value.isoformat() if hasattr(type(value), "isoformat") else value


def _parse_time(class_name: str, value: Any) -> Any:
    if type(value) is not str:
        return value
    import datetime

    # Python before 3.11 does not accept the suffix Z.
    return getattr(datetime, class_name).fromisoformat(re.sub("[Zz]$", "+00:00", value))


def _parse_member(value: Any, cls: Any) -> Any:
    if type(value) is not str:
        return value
    members = {to_text(member): member for member in cls}
    if value not in members:
        raise ValueError(f"{value!r} is not one of {', '.join(members)}")
    return members[value]


#: The operations that undo `to_text` for a parameter of a run, which is their first operand. They
#: leave None, and a value that the client had to pickle, as it is.
PARSERS: dict[str, Callable[..., Any]] = {
    "date": partial(_parse_time, "date"),
    "datetime": partial(_parse_time, "datetime"),
    "member": _parse_member,
}

#: The operations of an expression, besides `parameter` and `failed_indices`, which read a `Source`.
OPERATIONS: dict[str, Callable[..., Any]] = {
    "getattr": getattr,
    "tuple": lambda *items: items,
    "pipeline_result": lambda result, _completion: result,
    "format": lambda template, names, *items: template.format(
        *items[len(names) :], **dict(zip(names, items))
    ),
    "items": _items,
    "zip": _zip,
    "fill": _fill,
    "rename": lambda failures, names: [
        {**it, "item": {names[key]: value for key, value in it["item"].items()}} for it in failures
    ],
    "add": lambda *terms: reduce(operator.add, terms),
    "invert": lambda value: not value if isinstance(value, bool) else ~value,
    "glob": _files,
    "text": to_text,
    **PARSERS,
    **{
        name.rstrip("_"): getattr(operator, name)
        for group in (
            ("getitem", "lt", "le", "eq", "ne", "ge", "gt", "and_", "or_", "truth"),
            ("abs", "sub", "mul", "truediv", "floordiv", "mod", "pow", "neg"),
        )
        for name in group
    },
}


class Link:
    """A value that the engine must see, and that therefore stays outside of any pickle."""

    __slots__ = ()

    def _encode(self, encoder: Encoder) -> Any:
        raise NotImplementedError

    def __reduce_ex__(self, protocol: Any) -> Any:
        return objects.reduce_link(self) or super().__reduce_ex__(protocol)


class Encoder:
    """Encodes values. Large pickles go to files in `directory`.

    A step encodes into its private directory, for its worker. Any other encoding is a client's,
    and is the same for equal values, because it becomes a part of the graph.

    `is_result` means that only the worker will read the encoding: the step never decodes it.
    Without `keeps_identity`, a list or dictionary that occurs twice in JSON becomes two.
    """

    def __init__(
        self, directory: str, *, is_result: bool = False, keeps_identity: bool = True
    ) -> None:
        self._directory = directory
        self._is_result = is_result
        self._keeps_identity = keeps_identity
        self._is_for_worker = directory == attempt.private_directory("objects")
        self._staged: dict[str, Any] = {}
        self._shared: _SharedObjects | None = None

    @contextmanager
    def sharing(self, parts: Iterable[object], name: str) -> Iterator[bool]:
        """Surrounds the encoding of these values, which can then be loaded alone or connected.

        The objects that they have in common go into a pickle of their own. Yields false if there
        are none.
        """
        mutable = [it for it in parts if type(it) not in SCALAR_TYPES and not isinstance(it, Link)]
        if len(mutable) > 1 and (common := objects.shared_by(mutable, Link)):
            self._shared = _SharedObjects(common, self._write(common, name, _INLINE_BYTES_MAX))
        try:
            yield self._shared is not None
        finally:
            self._shared = None

    def encode(self, value: object, name: str) -> Any:
        """`name` identifies the value in the `ValueError` for one that cannot be pickled."""
        if _json_budget(value, _JSON_BYTES_MAX, _JSON_DEPTH_MAX) < 0:
            return self._pickle(value, name, _INLINE_BYTES_MAX)
        plain = self._with_links(value)
        if self._keeps_identity and type(value) in (list, dict):
            shared_ids = self._shared.stand_ins if self._shared else ()
            if _has_repeats(value, set(shared_ids)):
                return self._pickle(value, name, _INLINE_BYTES_MAX, plain)
        return plain

    def encode_object(self, value: object, name: str) -> Any:
        """Encodes a value as a pickle in the catalog, however small and plain it is."""
        return self._pickle(value, name, 0)

    def encode_path(self, location: str, kind: str) -> Any:
        """Encodes the absolute path or the URL of a `file` or a `dir`."""
        if not self._is_for_worker:
            return {PATH_KEY: location, "kind": kind}
        if location not in self._staged:
            from dagmar.runtime import staging

            self._staged[location] = staging.stage(location, kind, is_result=self._is_result)
        return self._staged[location]

    def encode_items(self, items: Any, name: str) -> list[Any]:
        """Encodes each item on its own, so that a map can iterate over them."""
        return [self.encode(item, f"{name}[{index}]") for index, item in enumerate(items)]

    def _with_links(self, value: Any) -> Any:
        if type(value) is list:
            return [self._with_links(item) for item in value]
        if type(value) is dict:
            return {key: self._with_links(item) for key, item in value.items()}
        return value._encode(self) if isinstance(value, Link) else value

    def _pickle(self, value: object, name: str, inline_bytes: int, view: Any = None) -> Any:
        from dagmar.runtime import views

        fields = self._write(value, name, inline_bytes)
        if view is None:
            view = views.view(value) if inline_bytes else views.placeholder(value)
        is_only_file = len(fields) == 1 and not isinstance(fields["pickle"], str)
        if is_only_file and view == views.placeholder(value):
            return fields["pickle"]
        return {OBJECT_KEY: view, **fields}

    def _write(self, value: object, name: str, inline_bytes: int) -> dict[str, Any]:
        """The `pickle` of a value, and its `links` and `shared` if it has any."""
        is_stable, shared = not self._is_for_worker, self._shared
        uses_shared = False

        def stand_in(part: object) -> objects.Call | None:
            nonlocal uses_shared
            assert shared is not None
            found = shared.stand_ins.get(id(part))
            uses_shared |= found is not None
            return found

        spool: Any = _Spool(self._directory, inline_bytes, self._is_result)
        try:
            replace = stand_in if shared else None
            links = objects.write(name, value, spool, is_stable=is_stable, replace=replace)
        except BaseException:
            spool.discard()
            raise

        fields: dict[str, Any] = {
            "pickle": spool.finish(type(value), is_content_addressed=is_stable)
        }
        if links:
            fields["links"] = [link._encode(self) for link in links]
        if shared and uses_shared:
            fields["shared"] = shared.encoded
        return fields


class _SharedObjects:
    """The objects that several values have in common."""

    def __init__(self, members: list[Any], encoded: dict[str, Any]) -> None:
        self.encoded = encoded
        #: Keeps their ids from being reused.
        self._members = members
        #: By their ids. The decoder puts the objects after a pickle's own links.
        self.stand_ins = {
            id(member): objects.link_at(index - len(members))
            for index, member in enumerate(members)
        }


class Source(Protocol):
    """Where the decoder finds what a stored value refers to."""

    def parameter(self, name: str) -> Any:
        """The decoded value of a parameter."""

    def stored(self, name: str) -> Any:
        """The encoded value of a parameter."""

    def path(self, reference: dict[str, Any]) -> str | os.PathLike[str]:
        """The location of a file or directory."""

    def pickle(self, reference: dict[str, Any]) -> memoryview:
        """The content of a pickle, which the caller may modify."""


#: The shared objects that have been loaded for one result, by their pickle.
LoadedObjects = dict[str, list[Any]]


def decode(stored: Any, source: Source, loaded: LoadedObjects | None = None) -> Any:
    """The value that `Encoder.encode` has encoded.

    Values that are decoded with the same `loaded` share what they shared before.
    """
    if type(stored) is list:
        return [decode(item, source, loaded) for item in stored]
    if type(stored) is not dict:
        return stored
    if EXPRESSION_KEY in stored:
        operation, operands = stored[EXPRESSION_KEY], decode(stored["of"], source, loaded)
        if operation == "failed_indices":
            return failed_indices(source.stored(*operands))
        return (source.parameter if operation == "parameter" else OPERATIONS[operation])(*operands)
    if OBJECT_KEY in stored:
        return _unpickle(stored, source, {} if loaded is None else loaded)
    is_stored = is_reference(stored)
    if not is_stored and PICKLE_KEY not in stored and PATH_KEY not in stored:
        return {key: decode(item, source, loaded) for key, item in stored.items()}
    kind = stored[REFERENCE_KEY] if is_stored else stored.get("kind", "object")
    if kind == "object":
        return objects.parse(_pickle_content(stored, source))

    from dagmar.files import Dir, File

    return (Dir if kind == "dir" else File)(source.path(stored) if is_stored else stored[PATH_KEY])


def _unpickle(fields: dict[str, Any], source: Source, loaded: LoadedObjects) -> Any:
    links = decode(fields.get("links", []), source, loaded)
    if shared := fields.get("shared"):
        key = repr(shared["pickle"])
        if key not in loaded:
            # The threads of a dynamic function may be loading other parts.
            loaded.setdefault(key, _unpickle(shared, source, loaded))
        links += loaded[key]
    return objects.parse(_pickle_content(fields["pickle"], source), links)


def _pickle_content(pickle: Any, source: Source) -> memoryview:
    if isinstance(pickle, str):
        from binascii import a2b_base64

        return memoryview(bytearray(a2b_base64(pickle)))
    if PICKLE_KEY not in pickle:
        return source.pickle(pickle)
    with open(pickle[PICKLE_KEY], "rb") as file:
        return objects.content_of(file)


def has_objects(stored: Any) -> bool:
    """Whether a pickle is among the parts of an encoded value."""
    if type(stored) is dict:
        is_object = OBJECT_KEY in stored or PICKLE_KEY in stored
        is_object = is_object or stored.get(REFERENCE_KEY) == "object"
        return is_object or any(map(has_objects, stored.values()))
    return type(stored) is list and any(map(has_objects, stored))


def expression(operation: str, *operands: Any) -> dict[str, Any]:
    """An expression with operands that are already encoded."""
    return {EXPRESSION_KEY: operation, "of": list(operands)}


def is_reference(value: object) -> bool:
    return (
        isinstance(value, dict)
        and value.get(REFERENCE_KEY) in ("file", "dir", "object")
        and "sha256" in value
    )


def references(stored: Any) -> Iterator[dict[str, Any]]:
    if is_reference(stored):
        yield stored
    elif isinstance(stored, (list, dict)):
        for item in stored.values() if isinstance(stored, dict) else stored:
            yield from references(item)


def _json_budget(value: Any, budget: int, depth: int) -> int:
    """What is left of `budget` after a value. Negative if JSON would change the value."""
    cls, budget = type(value), budget - _ELEMENT_BYTES
    if cls is str:
        return budget - len(value) if value.isascii() or _is_unicode(value) else -1
    if cls is int:
        return budget if -_JSON_INTEGER_MAX <= value < _JSON_INTEGER_MAX else -1
    if cls is float:
        return budget if -_INFINITY < value < _INFINITY else -1
    if cls is bool or value is None or isinstance(value, Link):
        return budget
    if depth == 0 or cls not in (list, dict):
        return -1
    if cls is dict:
        if any(type(key) is not str or key.startswith(RESERVED_PREFIXES) for key in value):
            return -1
        value = (*value, *value.values())
    for item in value:
        if (budget := _json_budget(item, budget, depth - 1)) < 0:
            break
    return budget


def _has_repeats(container: Any, seen: set[int]) -> bool:
    """Whether a list or dictionary occurs twice in a value, or has its `id` in `seen`."""
    if id(container) in seen:
        return True
    seen.add(id(container))
    items = container.values() if type(container) is dict else container
    return any(_has_repeats(item, seen) for item in items if type(item) in (list, dict))


def _is_unicode(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


class _Spool:
    """Keeps a pickle in memory until it is too large to be inline."""

    def __init__(self, directory: str, inline_bytes: int, is_result: bool) -> None:
        self._directory, self._inline_bytes, self._path = directory, inline_bytes, ""
        self._file: BinaryIO = BytesIO()
        self._is_result = is_result

    def write(self, content: Any) -> int:
        size = self._file.tell() + memoryview(content).nbytes
        if isinstance(self._file, BytesIO) and size > self._inline_bytes:
            os.makedirs(self._directory, exist_ok=True)
            self._path = os.path.join(self._directory, os.urandom(32).hex())
            start, self._file = self._file.getvalue(), open(self._path, "wb")  # noqa: SIM115
            self._file.write(start)
        if self._is_result and size > _ANNOUNCED_BYTES >= self._file.tell():
            from dagmar.runtime import data

            if data.has_worker():
                data.announce_object(self._path)
        return self._file.write(content)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)

    def discard(self) -> None:
        self._file.close()
        if self._path:
            os.remove(self._path)

    def finish(self, cls: type, *, is_content_addressed: bool) -> str | dict[str, str]:
        """The pickle in Base64, or the value that stands for its file."""
        if isinstance(self._file, BytesIO):
            from binascii import b2a_base64

            return b2a_base64(self._file.getvalue(), newline=False).decode()
        self._file.close()
        path = _name_by_content(self._path) if is_content_addressed else self._path
        return {PICKLE_KEY: path, "type": f"{cls.__module__}.{cls.__qualname__}"}


def _name_by_content(path: str) -> str:
    from hashlib import sha256

    directory = os.path.dirname(path)
    with open(path, "rb") as file:
        named = os.path.join(directory, sha256(objects.content_of(file)).hexdigest())
    os.replace(path, named)
    _tidy(directory, int(time.time()) // 3600)
    return named


@cache
def _tidy(directory: str, _hour: int) -> None:
    """Hides the pickles of a client from git, and removes the old ones."""
    with open(os.path.join(directory, ".gitignore"), "w") as file:
        file.write("*\n")
    for name in os.listdir(directory):
        path = os.path.join(directory, name)
        # Another client may be removing it too.
        with suppress(OSError):
            is_pickle = re.fullmatch("[0-9a-f]{64}", name)
            if is_pickle and os.stat(path).st_mtime < time.time() - _CLIENT_PICKLE_SECONDS:
                os.remove(path)
