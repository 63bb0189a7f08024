"""Objects that functions return and take, as files of the catalog beside their parameters."""

import os
import pickle

from dagmar import _records

try:
    # `hashlib` loads OpenSSL, which takes longer than a whole warm step.
    from _blake2 import blake2b
except ImportError:
    from hashlib import blake2b

#: The folder for a program that runs outside of a step.
_OUTSIDE = os.path.abspath(os.path.join(".dagmar", "objects"))
_MARK = "object of type "

#: The files that this process has written.
_SAVED = set()


def where():
    """The worker hands on the files in this folder. Each parameter has a folder of its own in it,
    where files are named by their content: earlier objects live on in lists and under other names.
    """
    return os.path.normpath(os.environ.get("DAGMAR_OBJECTS", _OUTSIDE))


def save(name, value):
    """Writes an object to its file, and returns the text that stands for it as a parameter."""
    kind = type(value)
    text = _dumped(name, value)
    folder, path = where(), os.path.join(name, blake2b(text, digest_size=12).hexdigest())
    _SAVED.add(path)
    os.makedirs(os.path.join(folder, name), exist_ok=True)
    new = os.path.join(folder, f".new-{os.getpid()}")
    with open(new, "wb") as file:
        file.write(text)
    # A step that runs beside this one never reads half of an object.
    os.replace(new, os.path.join(folder, path))
    return f"{_MARK}{kind.__module__}.{kind.__qualname__} in {path}"


def drop_earlier(name):
    """Removes the objects that this step got as `name`, or the step would hand them on again."""
    for file in os.listdir(os.path.join(where(), name)):
        if os.path.join(name, file) not in _SAVED:
            os.remove(os.path.join(where(), name, file))


def put(text):
    """A record that hands on the object behind a text, which the step does not declare."""
    return _records.record("put", "file", f".dagmar/objects/{text.partition(' in ')[2]}")


def _dumped(name, value):
    try:
        return pickle.dumps(value, protocol=4)
    except Exception as error:
        # These libraries can write more: functions without a name, classes of a script.
        for library in ("cloudpickle", "dill"):
            try:
                return __import__(library).dumps(value, protocol=4)
            except Exception:
                continue
        kind = type(value).__name__
        raise ValueError(f"`{name}` of type {kind} cannot be pickled: {error}") from None


def loaded(value):
    """The object that a parameter stands for, or lists of those of all items of maps; any other
    value as it is."""
    if isinstance(value, list) and not {str, list}.isdisjoint(map(type, value)):
        items = [loaded(one) for one in value]
        return value if all(new is old for new, old in zip(items, value)) else items
    if not _is_object(value):
        return value
    folder = where()
    path = os.path.normpath(os.path.join(folder, value.partition(" in ")[2]))
    # The text can come from anywhere, and a pickled object can run anything.
    if not path.startswith(folder + os.sep) or not os.path.isfile(path):
        return value
    with open(path, "rb") as file:
        return pickle.load(file)


def is_named(value):
    """Whether a parameter stands for an object, or for lists with objects."""
    return any(map(is_named, value)) if isinstance(value, list) else _is_object(value)


def _is_object(value):
    return isinstance(value, str) and value.startswith(_MARK)
