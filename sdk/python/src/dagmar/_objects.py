"""Pickled objects. The pickle is a catalog file, and the parameter holds a reference to it."""

from __future__ import annotations

import os
import pickle
from typing import Any

from dagmar import _outputs

try:
    # `hashlib` loads OpenSSL, which takes longer than a whole warm step.
    from _blake2 import blake2b
except ImportError:
    from hashlib import blake2b

#: The prefix of the catalog names of pickles.
CATALOG_PREFIX = ".dagmar/objects/"

#: The object directory of a program that runs outside a step.
_DEFAULT_DIRECTORY = os.path.abspath(CATALOG_PREFIX)

#: A reference reads `object of type TYPE in PARAMETER/HASH`.
_REFERENCE_PREFIX = "object of type "

#: The pickles that this process has written.
_SAVED: set[str] = set()


def directory() -> str:
    """The directory whose files the worker stores in the catalog.

    Each parameter has a subdirectory. Files are named by their content hash, because lists and
    other parameters can still refer to earlier objects.
    """
    return os.path.normpath(os.environ.get("DAGMAR_OBJECTS", _DEFAULT_DIRECTORY))


def save(name: str, value: object) -> str:
    """Pickles an object and returns a reference to it."""
    data = _pickle(name, value)
    root, path = directory(), os.path.join(name, blake2b(data, digest_size=12).hexdigest())
    _SAVED.add(path)
    os.makedirs(os.path.join(root, name), exist_ok=True)
    # The rename keeps concurrent steps from reading a partial file.
    temporary = os.path.join(root, f".new-{os.getpid()}")
    with open(temporary, "wb") as file:
        file.write(data)
    os.replace(temporary, os.path.join(root, path))
    return f"{_REFERENCE_PREFIX}{type(value).__module__}.{type(value).__qualname__} in {path}"


def remove_inputs(name: str) -> None:
    """Removes the objects that this step received as `name`, so that they are not stored again."""
    for file in os.listdir(os.path.join(directory(), name)):
        if os.path.join(name, file) not in _SAVED:
            os.remove(os.path.join(directory(), name, file))


def catalog_name(reference: str) -> str:
    return CATALOG_PREFIX + reference.partition(" in ")[2]


def put_record(reference: str) -> str:
    """The output record that stores an object which the step does not declare."""
    return _outputs.record("put", "file", catalog_name(reference))


def _pickle(name: str, value: object) -> bytes:
    try:
        return pickle.dumps(value, protocol=4)
    except Exception as error:
        # These libraries also handle lambdas and classes defined in a script.
        for library in ("cloudpickle", "dill"):
            try:
                data: bytes = __import__(library).dumps(value, protocol=4)
            except Exception:
                continue
            return data
        kind = type(value).__name__
        raise ValueError(f"`{name}` of type {kind} cannot be pickled: {error}") from None


def load(value: Any) -> Any:
    """Replaces references with their objects, also in the nested lists that maps produce.

    Returns `value` itself if there is nothing to replace.
    """
    if isinstance(value, list) and not {str, list}.isdisjoint(map(type, value)):
        items = [load(item) for item in value]
        return value if all(new is old for new, old in zip(items, value)) else items
    if not is_reference(value):
        return value
    root = directory()
    path = os.path.normpath(os.path.join(root, value.partition(" in ")[2]))
    # The reference is untrusted, and unpickling can run arbitrary code.
    if not path.startswith(root + os.sep) or not os.path.isfile(path):
        return value
    with open(path, "rb") as file:
        return pickle.load(file)


def has_reference(value: object) -> bool:
    """Whether a value is a reference or a nested list that contains one."""
    return any(map(has_reference, value)) if isinstance(value, list) else is_reference(value)


def is_reference(value: object) -> bool:
    return isinstance(value, str) and value.startswith(_REFERENCE_PREFIX)
