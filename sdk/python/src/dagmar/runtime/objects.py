"""The file format of Python objects: a pickle whose large buffers can be mapped into memory.

A file has the pickle (protocol 5), its out-of-band buffers at aligned offsets, the offset and the
length of each of these parts, and their number. All numbers have 64 bits and are little-endian.
"""

from __future__ import annotations

import os
import pickle
import struct
from typing import Any, BinaryIO

_PART = struct.Struct("<QQ")
_COUNT = struct.Struct("<Q")

#: Enough for any vector instruction, and what Arrow expects.
_ALIGNMENT = 64
#: Smaller buffers stay in the pickle.
_OUT_OF_BAND_BYTES_MIN = 4096
#: Smaller files are read, because each mapping holds a file descriptor.
_MAPPED_BYTES_MIN = 1 << 20


def write(name: str, value: object, file: BinaryIO) -> None:
    """Writes an object to an empty file. `name` identifies it in the error message."""
    try:
        _write_with(pickle, value, file)
    except OSError:
        raise
    except Exception as error:
        # These libraries also handle lambdas and classes defined in a script.
        for library in ("cloudpickle", "dill"):
            file.seek(0)
            file.truncate()
            try:
                _write_with(__import__(library), value, file)
            except Exception:
                continue
            return
        kind = type(value).__name__
        raise ValueError(f"`{name}` of type {kind} cannot be pickled: {error}") from None


def _write_with(library: Any, value: object, file: BinaryIO) -> None:
    buffers: list[memoryview] = []

    def is_in_band(buffer: pickle.PickleBuffer) -> bool:
        view = buffer.raw()
        if view.nbytes < _OUT_OF_BAND_BYTES_MIN:
            return True
        buffers.append(view)
        return False

    library.dump(value, file, protocol=5, buffer_callback=is_in_band)
    parts = [_PART.pack(0, file.tell())]
    for view in buffers:
        file.write(bytes(-file.tell() % _ALIGNMENT))
        parts.append(_PART.pack(file.tell(), view.nbytes))
        file.write(view)
    file.write(b"".join(parts) + _COUNT.pack(len(parts)))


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


def parse(view: memoryview) -> Any:
    end = len(view) - _COUNT.size
    (count,) = _COUNT.unpack(view[end:])
    parts = _PART.iter_unpack(view[end - count * _PART.size : end])
    stream, *buffers = (view[offset : offset + length] for offset, length in parts)
    return pickle.loads(stream, buffers=buffers)
