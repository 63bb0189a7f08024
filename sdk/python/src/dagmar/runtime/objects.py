"""The file format of Python objects: a pickle whose large buffers can be mapped into memory.

A file has the pickle (protocol 5), its out-of-band buffers at aligned offsets, the offset and the
length of each of these parts, and their number. All numbers have 64 bits and are little-endian.
"""

from __future__ import annotations

import os
import pickle
import struct
import sys
from _thread import _local
from collections.abc import Callable
from functools import cache, partial
from io import BytesIO, RawIOBase
from types import FunctionType, ModuleType
from typing import Any, BinaryIO

from dagmar.authoring import locations

_PART = struct.Struct("<QQ")
_COUNT = struct.Struct("<Q")

#: Enough for any vector instruction, and what Arrow expects.
_ALIGNMENT = 64
#: Smaller buffers stay in the pickle.
_OUT_OF_BAND_BYTES_MIN = 4096
#: Smaller files are read, because each mapping holds a file descriptor.
_MAPPED_BYTES_MIN = 1 << 20

#: Nothing can tell such an object from its copy, though it may contain mutable ones.
_IMMUTABLE_TYPES = frozenset((type(None), bool, int, float, str, bytes, tuple, frozenset))

#: `links` holds those of the pickle that this thread is writing or reading.
_CURRENT = _local()


def write(
    name: str,
    value: object,
    file: BinaryIO,
    *,
    is_stable: bool = False,
    replace: Callable[[Any], Any] | None = None,
) -> list[Any]:
    """Writes an object to an empty file, and returns the links that were left out of it.

    `name` identifies the object in the error message. `is_stable` makes sets give the same bytes
    in every process, which takes longer. `replace` returns what to write in place of a part of the
    object, or None to write the part itself.
    """
    if is_stable:
        replace = _sorting_sets(replace)
    try:
        return _write_with(_replacing(Pickler, replace), value, file)
    except OSError:
        raise
    except Exception as error:
        failure = error
    from dagmar.runtime import by_value

    pickler = by_value.pickler()
    advice = ""
    if pickler is not None:
        file.seek(0)
        file.truncate()
        try:
            return _write_with(_replacing(pickler, replace), value, file)
        except OSError:
            raise
        except Exception as error:
            failure = error
        if use := by_value.blame(value, lambda part: _can_pickle(pickler, part)):
            advice = (
                f"; {use}, which would have to travel with its code; create that object inside"
                " the function, or move both to a module and import the function"
            )
    elif isinstance(failure, NotImportableError):
        advice = f"; {by_value.INSTALL_ADVICE}"
    raise ValueError(
        f"`{name}` of type {type(value).__name__} cannot be pickled: {failure}{advice}"
    )


def _replacing(pickler: Any, replace: Callable[[Any], Any] | None) -> Any:
    if replace is None:
        return pickler
    return type(pickler.__name__, (pickler,), {"persistent_id": staticmethod(replace)})


def _can_pickle(pickler: Any, value: object) -> bool:
    with open(os.devnull, "wb") as file:
        try:
            _write_with(pickler, value, file)
        except Exception:
            return False
    return True


def _write_with(pickler: Any, value: object, file: BinaryIO) -> list[Any]:
    buffers: list[memoryview] = []

    def is_in_band(buffer: pickle.PickleBuffer) -> bool:
        view = buffer.raw()
        if view.nbytes < _OUT_OF_BAND_BYTES_MIN:
            return True
        buffers.append(view)
        return False

    links: list[Any] = []
    _with_links(links, lambda: pickler(file, protocol=5, buffer_callback=is_in_band).dump(value))
    parts = [_PART.pack(0, file.tell())]
    for view in buffers:
        file.write(bytes(-file.tell() % _ALIGNMENT))
        parts.append(_PART.pack(file.tell(), view.nbytes))
        file.write(view)
    file.write(b"".join(parts) + _COUNT.pack(len(parts)))
    return links


def read(file: BinaryIO) -> Any:
    """Loads an object. Its buffers are copy-on-write, so changing them leaves the file intact."""
    return parse(content_of(file))


def content_of(file: BinaryIO) -> memoryview:
    """A private copy or mapping of a file, which stays valid after the file is closed."""
    size = os.fstat(file.fileno()).st_size
    if size < _MAPPED_BYTES_MIN:
        return memoryview(bytearray(os.pread(file.fileno(), size, 0)))
    import mmap

    return memoryview(mmap.mmap(file.fileno(), size, access=mmap.ACCESS_COPY))


def parse(view: memoryview, links: list[Any] | None = None) -> Any:
    end = len(view) - _COUNT.size
    (count,) = _COUNT.unpack(view[end:])
    parts = _PART.iter_unpack(view[end - count * _PART.size : end])
    stream, *buffers = (view[offset : offset + length] for offset, length in parts)
    return _with_links(links or [], _Unpickler(_Reader(stream), buffers=buffers).load)


# Copying


def copy(value: Any, replace: Callable[[Any], Any] | None = None) -> Any:
    """A deep copy with what a pickle would preserve. Raises `ValueError` if there can be none.

    `replace` returns what to put in place of a part of the value, or None to copy that part.
    """
    if value is None or type(value) in (bool, int, float, str, bytes):
        return value
    from dagmar.runtime import by_value

    kept: list[Any] = []

    def keep(part: Any) -> int | None:
        is_shared = type(part) in (str, bytes, ModuleType) or is_definition(part)
        replacement = part if is_shared else replace and replace(part)
        if replacement is None:
            return None
        kept.append(replacement)
        return len(kept) - 1

    def copy_with(pickler: Any) -> Any:
        file = BytesIO()
        writer = _with_hook(pickler, "persistent_id")(file, protocol=5)
        writer.hook = keep
        writer.dump(value)
        file.seek(0)
        reader = _with_hook(pickle.Unpickler, "persistent_load")(file)
        reader.hook = kept.__getitem__
        return reader.load()

    try:
        try:
            return copy_with(Pickler)
        except (TypeError, pickle.PicklingError):
            return copy_with(by_value.pickler() or Pickler)
    except (OSError, ValueError):
        raise
    except Exception as error:
        raise ValueError(f"its type {type(value).__name__} cannot be pickled: {error}") from None


@cache
def _with_hook(cls: type, method: str) -> Any:
    """A subclass whose `method` calls the `hook` of its instance."""
    return type(cls.__name__, (cls,), {method: lambda self, argument: self.hook(argument)})


# Shared objects


def shared_by(values: list[Any], link_class: type) -> list[Any]:
    """The mutable objects that occur in the pickles of more than one of these values."""
    # These keep the objects alive, because pickling creates some whose `id` could be reused.
    first_seen: dict[int, tuple[int, Any]] = {}
    shared: dict[int, Any] = {}

    def visit(index: int, part: Any) -> str | None:
        if type(part) in _IMMUTABLE_TYPES:
            return None
        first_index, _ = first_seen.setdefault(id(part), (index, part))
        if first_index != index and not isinstance(part, link_class) and not _is_constant(part):
            shared[id(part)] = part
        return "not entered" if _is_frame(part) else None

    try:
        for index, value in enumerate(values):
            write("", value, _Discarded(), replace=partial(visit, index))
    except ValueError:
        # The value is reported under its own name when it is written.
        return []
    return list(shared.values())


def _is_constant(value: Any) -> bool:
    """Whether it is one of the objects that even unrelated values have in common."""
    if is_definition(value) or isinstance(value, getattr(sys.modules.get("numpy"), "dtype", ())):
        return True
    return callable(value) and locations.find_by_name(value) is value


def _is_frame(value: Any) -> bool:
    """Whether it is a frame or a series of pandas, whose columns are its own to change."""
    return isinstance(value, getattr(sys.modules.get("pandas.core.generic"), "NDFrame", ()))


class _Discarded(BytesIO):
    def write(self, content: Any) -> int:
        return 0


# Links


def reduce_link(link: object) -> tuple[Any, ...] | None:
    """What stands for a link in the pickle that `write` is writing; None in any other."""
    links = getattr(_CURRENT, "links", None)
    if links is None:
        return None
    links.append(link)
    return _link, (len(links) - 1,)


def link_at(index: int) -> Call:
    """Is unpickled as this element of the `links` that `parse` gets."""
    return Call(_link, index)


def _link(index: int) -> Any:
    return _CURRENT.links[index]


def _with_links(links: list[Any], work: Callable[[], Any]) -> Any:
    outer, _CURRENT.links = getattr(_CURRENT, "links", None), links
    try:
        return work()
    finally:
        _CURRENT.links = outer


# Writing


class NotImportableError(pickle.PicklingError):
    """A function or class that another process cannot import."""


class Call:
    """Is unpickled as the result of a call."""

    def __init__(self, function: Callable[..., Any], *arguments: Any) -> None:
        self._call = function, arguments

    def __reduce__(self) -> tuple[Any, ...]:
        return self._call


class Pickler(pickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        reduced = reduce(value)
        if reduced is NotImplemented and is_definition(value):
            name = value.__qualname__
            if value.__module__ == "__main__" or "<" in name:
                raise NotImportableError(f"a step cannot import `{name}`")
        return reduced


def is_definition(value: object) -> bool:
    """Whether a value is a class, a function, or a wrapper that has taken a function's name."""
    if isinstance(value, (type, FunctionType)):
        return True
    return callable(value) and "__qualname__" in getattr(value, "__dict__", ())


def reduce(value: Any) -> Any:
    """Reduces what `pickle` would not restore in another process, or returns `NotImplemented`."""
    cls = type(value)
    if issubclass(cls, BaseException):
        # `pickle` passes `args` to the constructor, which may take other arguments.
        if type(cls.__init__) is FunctionType and cls.__reduce__ is BaseException.__reduce__:
            return _exception, (cls, value.args), vars(value)
        return NotImplemented
    if _is_frame(value):
        # Frames share columns until one is changed, but a pickle loses that copy-on-write. A slice
        # has arrays of its own, which are views of the same memory.
        sliced = value.iloc[: len(value)]
        return sliced.__reduce_ex__(5) if type(sliced) is cls else NotImplemented
    if not is_definition(value):
        return NotImplemented
    found = locations.find_by_name(value)
    is_main = value.__module__ == "__main__"
    script = locations.script_module() if is_main else ""
    if is_main and not script:
        return NotImplemented
    if found is not value and hasattr(type(found), "dagmar_function") and found.function is value:
        return getattr, (found, "function")
    return (_find, (script, value.__qualname__)) if is_main and found is value else NotImplemented


def _exception(cls: type[BaseException], arguments: tuple[Any, ...]) -> BaseException:
    return cls.__new__(cls, *arguments)


def _sorting_sets(replace: Callable[[Any], Any] | None) -> Callable[[Any], Any]:
    """Extends a `replace`. The order of a set of strings differs from process to process."""
    # What stands for each set, by the identity of the set, which it keeps alive.
    sets: dict[int, tuple[object, Call]] = {}

    def replace_or_sort(value: Any) -> Any:
        if replace is not None and (replacement := replace(value)) is not None:
            return replacement
        if type(value) not in (set, frozenset) or any(type(item) is not str for item in value):
            return None
        return sets.setdefault(id(value), (value, Call(type(value), sorted(value))))[1]

    return replace_or_sort


# Reading


class _Reader(RawIOBase):
    """Unlike `BytesIO`, it does not copy the whole content."""

    def __init__(self, content: memoryview) -> None:
        self._rest = content

    def readinto(self, buffer: Any) -> int:
        size = min(len(buffer), len(self._rest))
        buffer[:size], self._rest = self._rest[:size], self._rest[size:]
        return size


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        return super().find_class(_import(module), name)

    def persistent_load(self, value: Any) -> Any:
        return value


def _find(module: str, name: str) -> Any:
    found: Any = sys.modules[_import(module)]
    for part in name.split("."):
        found = getattr(found, part)
    return found


def _import(module: str) -> str:
    """Imports a module, and returns its name in this process.

    The script that is `__main__` in the client has the name of its file in steps.
    """
    script = getattr(sys.modules.get("__main__"), "__file__", None) or ""
    if script.endswith(f"{module.rpartition('.')[2]}.py") and module == locations.script_module():
        return "__main__"
    if module not in sys.modules:
        # A script may run its pipeline when it is imported.
        runner = sys.modules.get("dagmar.runtime.runner")
        (runner.import_user_module if runner else __import__)(module)
    return module
