"""The encoding of the values that tasks take and return (decision 0066).

A value is stored as JSON if it would be read back unchanged, and as a pickle otherwise. In the
JSON, an object with one of these keys stands for something else:

- `dagmar_data`: a file, a directory or a pickle in the catalog (`common/src/data.rs`).
- `dagmar_path`, `dagmar_pickle`: the same, still on this machine. The engine stores it, and puts a
  `dagmar_data` in its place.
- `dagmar_object`: a pickle that is small or has links. This key has its *view*, the closest JSON,
  for people and for steps in other languages. `pickle` has the pickle, in Base64 or as a
  reference, and `links` has the values that were left out of it.
- `dagmar_expression`: a value that is computed from parameters. It has the operation, and `of` has
  the operands.
"""

from __future__ import annotations

import operator
import os
from _thread import _local
from collections.abc import Callable, Iterator
from functools import reduce
from io import BytesIO
from typing import Any, BinaryIO, Protocol

from dagmar.runtime import objects, outputs

REFERENCE_KEY = "dagmar_data"
PATH_KEY = "dagmar_path"
PICKLE_KEY = "dagmar_pickle"
OBJECT_KEY = "dagmar_object"
EXPRESSION_KEY = "dagmar_expression"
_RESERVED_PREFIX = "dagmar_"

#: Values beyond these limits are pickled, which is faster and has no size limit.
_JSON_BYTES_MAX = 4 << 20
_JSON_DEPTH_MAX = 32
_JSON_INTEGER_MAX = 1 << 63
#: The assumed size of each element, besides the text in it.
_ELEMENT_BYTES = 8
#: A larger pickle gets a file in the catalog.
_INLINE_BYTES_MAX = 1 << 10
_VIEW_CHARS_MAX = 80
_INFINITY = float("inf")


def _items(collection: Any) -> list[Any]:
    """What a map iterates over."""
    return list(collection.glob("**/*") if isinstance(collection, os.PathLike) else collection)  # type: ignore[attr-defined]


def _zip(columns: dict[str, list[Any]]) -> list[dict[str, Any]]:
    if len({len(column) for column in columns.values()}) > 1:
        lengths = ", ".join(f"`{name}` has {len(column)}" for name, column in columns.items())
        raise ValueError(f"`dg.zip` needs the same number of items in each argument, but {lengths}")
    return [dict(zip(columns, row)) for row in zip(*columns.values())]


#: The operations of an expression, besides `parameter` and `optional`.
OPERATIONS: dict[str, Callable[..., Any]] = {
    "getattr": getattr,
    "tuple": lambda *items: items,
    "format": lambda template, args, kwargs: template.format(*args, **kwargs),
    "items": _items,
    "zip": _zip,
    "add": lambda *terms: reduce(operator.add, terms),
    "invert": lambda value: not value if isinstance(value, bool) else ~value,
    "glob": lambda directory, pattern: list(directory.glob(pattern)),
    **{
        name.rstrip("_"): getattr(operator, name)
        for group in (
            ("getitem", "lt", "le", "eq", "ne", "ge", "gt", "and_", "or_", "truth"),
            ("abs", "sub", "mul", "truediv", "floordiv", "mod", "pow", "neg"),
        )
        for name in group
    },
}

#: `links` holds those of the pickle that this thread is writing or reading.
_PICKLING = _local()


class Link:
    """A value that the engine must see, and that therefore stays outside of any pickle."""

    __slots__ = ()

    def _encode(self, encoder: Encoder) -> Any:
        raise NotImplementedError

    def __reduce_ex__(self, protocol: Any) -> Any:
        links = getattr(_PICKLING, "links", None)
        if links is None:
            return super().__reduce_ex__(protocol)
        links.append(self)
        return _linked_value, (len(links) - 1,)


def _linked_value(index: int) -> Any:
    return _PICKLING.links[index]


class Encoder:
    """Encodes values. Large pickles go to files in `directory`."""

    def __init__(self, directory: str) -> None:
        self._directory = directory

    def encode(self, value: object, name: str) -> Any:
        """`name` identifies the value in the `ValueError` for one that cannot be pickled."""
        if _json_budget(value, _JSON_BYTES_MAX, _JSON_DEPTH_MAX) >= 0:
            return self._with_links(value)
        return self._pickle(value, name)

    def encode_items(self, items: Any, name: str) -> list[Any]:
        """Encodes each item on its own, so that a map can iterate over them."""
        return [self.encode(item, f"{name}[{index}]") for index, item in enumerate(items)]

    def _with_links(self, value: Any) -> Any:
        if type(value) is list:
            return [self._with_links(item) for item in value]
        if type(value) is dict:
            return {key: self._with_links(item) for key, item in value.items()}
        return value._encode(self) if isinstance(value, Link) else value

    def _pickle(self, value: object, name: str) -> Any:
        spool, links = _Spool(self._directory), list[Link]()
        try:
            _with_pickle_links(links, lambda: objects.write(name, value, spool))  # type: ignore[arg-type]
        finally:
            stored = spool.finish(type(value))
        if not links and not isinstance(stored, str):
            return stored
        view = _view(value) if not links else f"<{type(value).__qualname__}>"
        encoded = {OBJECT_KEY: view, "pickle": stored}
        return {**encoded, "links": [link._encode(self) for link in links]} if links else encoded


class MissingParameterError(KeyError):
    """The step that would have set a parameter was skipped."""


class Source(Protocol):
    """Where the decoder finds what a stored value refers to."""

    def parameter(self, name: str) -> Any:
        """The decoded value of a parameter. May raise `MissingParameterError`."""

    def path(self, reference: dict[str, Any]) -> str | os.PathLike[str]:
        """The location of a file or directory."""

    def pickle(self, reference: dict[str, Any]) -> memoryview:
        """The content of a pickle, which the caller may modify."""


def decode(stored: Any, source: Source) -> Any:
    """The value that `Encoder.encode` has encoded."""
    if type(stored) is list:
        return [decode(item, source) for item in stored]
    if type(stored) is not dict:
        return stored
    if stored.get(EXPRESSION_KEY) == "optional":
        try:
            return decode(stored["of"][0], source)
        except MissingParameterError:
            return None
    if EXPRESSION_KEY in stored:
        operation, operands = stored[EXPRESSION_KEY], decode(stored["of"], source)
        return (source.parameter if operation == "parameter" else OPERATIONS[operation])(*operands)
    if OBJECT_KEY in stored:
        pickle, links = stored["pickle"], decode(stored.get("links", []), source)
        if isinstance(pickle, str):
            from binascii import a2b_base64

            content = memoryview(bytearray(a2b_base64(pickle)))
        else:
            content = source.pickle(pickle)
        return _with_pickle_links(links, lambda: objects.parse(content))
    if not is_reference(stored):
        return {key: decode(item, source) for key, item in stored.items()}
    if stored[REFERENCE_KEY] == "object":
        return objects.parse(source.pickle(stored))
    from dagmar.files import Dir, File

    return (Dir if stored[REFERENCE_KEY] == "dir" else File)(source.path(stored))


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
        if any(type(key) is not str or key.startswith(_RESERVED_PREFIX) for key in value):
            return -1
        value = (*value, *value.values())
    for item in value:
        if (budget := _json_budget(item, budget, depth - 1)) < 0:
            break
    return budget


def _is_unicode(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


def _view(value: object) -> Any:
    try:
        # `to_json` would consume an iterator.
        if not hasattr(value, "__next__"):
            view = outputs.to_json("", value, is_metric=True)
            if _json_budget(view, _JSON_BYTES_MAX, _JSON_DEPTH_MAX) >= 0:
                return view
    except Exception:
        pass
    # A `repr` may contain an address, which would differ from run to run.
    return f"<{type(value).__qualname__}>"[:_VIEW_CHARS_MAX]


def _with_pickle_links(links: list[Any], work: Callable[[], Any]) -> Any:
    outer, _PICKLING.links = getattr(_PICKLING, "links", None), links
    try:
        return work()
    finally:
        _PICKLING.links = outer


class _Spool:
    """Keeps a pickle in memory until it is too large to be inline."""

    def __init__(self, directory: str) -> None:
        self._directory, self._path = directory, ""
        self._file: BinaryIO = BytesIO()

    def write(self, content: Any) -> int:
        size = self._file.tell() + memoryview(content).nbytes
        if isinstance(self._file, BytesIO) and size > _INLINE_BYTES_MAX:
            os.makedirs(self._directory, exist_ok=True)
            self._path = os.path.join(self._directory, os.urandom(12).hex())
            start, self._file = self._file.getvalue(), open(self._path, "wb")  # noqa: SIM115
            self._file.write(start)
        return self._file.write(content)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)

    def finish(self, cls: type) -> str | dict[str, str]:
        """The pickle in Base64, or the value that stands for its file."""
        if isinstance(self._file, BytesIO):
            from binascii import b2a_base64

            return b2a_base64(self._file.getvalue(), newline=False).decode()
        self._file.close()
        return {PICKLE_KEY: self._path, "type": f"{cls.__module__}.{cls.__qualname__}"}
