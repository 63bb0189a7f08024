"""The parameters of a step, read from its files when they are first asked for."""

import json
import os
import re
from os import putenv

#: From weakest to strongest. Behind the first two, new names count in small letters.
PREFIXES = ("MAGNUS_PRM_", "RUNNABLE_PRM_", "DAGMAR_PRM_")
_PREFIXES = tuple(map(os.fsencode, PREFIXES))

#: The dictionary behind `os.environb`, which costs a fork fewer pages than the class around it.
ENVIRONMENT = getattr(os.environb, "_data", os.environb)


class Parameters:
    """The values that a step was given."""

    def __init__(self):
        self._texts = {}
        self._parsed = {}

    def all(self):
        """All values by name, with the lists that the maps around this step iterate over."""
        return {**self._file("DAGMAR_LISTS", False), **self._file("DAGMAR_PARAMETERS", False)}

    def has(self, name):
        return self._holder(name) is not None

    def get(self, name):
        return self._file(self._holder(name), False)[name]

    def written(self, name):
        """The value with each number as the text that stands in the file: `1.10`, not 1.1."""
        return self._file(self._holder(name), True)[name]

    def _holder(self, name):
        # The lists can be long, so their file is read last.
        for variable in ("DAGMAR_PARAMETERS", "DAGMAR_LISTS"):
            if name in self._file(variable, False):
                return variable
        return None

    def _file(self, variable, keeps_numbers):
        key = (variable, keeps_numbers)
        if key not in self._parsed:
            path = os.environ.get(variable)
            if variable not in self._texts:
                text = "{}"
                if path:
                    with open(path, "rb", buffering=0) as file:
                        text = file.read().decode()
                self._texts[variable] = text
            how = {"parse_float": str, "parse_int": str} if keeps_numbers else {}
            self._parsed[key] = json.loads(self._texts[variable], **how)
        return self._parsed[key]


GIVEN = Parameters()


def variables(prefixes, known):
    """The variables with these prefixes, unless they have the known values. The arguments hold
    bytes: most variables are of no interest, and are not decoded."""
    found = {}
    for name in ENVIRONMENT:
        if name.startswith(prefixes) and known.get(name) != ENVIRONMENT[name]:
            found[os.fsdecode(name)] = os.fsdecode(ENVIRONMENT[name])
    return found


#: The variables that this process was given, or has set through `remember`.
_KNOWN = {name: value for name, value in ENVIRONMENT.items() if name.startswith(_PREFIXES)}
_WRITTEN = {}


def give(name, value):
    """Sets a variable as if the process had been started with it. `os.environb` would call four
    functions in Python for that."""
    putenv(name, value)
    ENVIRONMENT[name] = value
    if name.startswith(_PREFIXES):
        _KNOWN[name] = value


def remember(values):
    """Notes values that this process has handed on, so that it and its children see them."""
    _WRITTEN.update(values)
    for name, value in values.items():
        text = json.dumps(value, ensure_ascii=False)
        if GIVEN.has(name) and name in os.environ:
            os.environ[name] = value if isinstance(value, str) else text
        for prefix in PREFIXES:
            give(os.fsencode(prefix + name), os.fsencode(text))


def forget():
    """Forgets all that this process has read and handed on, as at the end of a step."""
    GIVEN.__init__()
    for variable in [prefix + name for name in _WRITTEN for prefix in PREFIXES]:
        os.environ.pop(variable, None)
        _KNOWN.pop(os.fsencode(variable), None)
    _WRITTEN.clear()


def changed():
    """The texts of parameters whose variables this process has set; the strongest prefix counts."""
    found = {}
    now = variables(_PREFIXES, _KNOWN)
    for prefix in PREFIXES:
        for variable, text in now.items():
            if variable.startswith(prefix):
                name = variable[len(prefix) :]
                if prefix != PREFIXES[-1] and not GIVEN.has(name):
                    name = name.lower()
                found[name] = text
    return found


def written_here():
    """The values that this process has written so far, by name."""
    return {**_WRITTEN, **{name: from_text(text) for name, text in changed().items()}}


def from_text(text):
    """Reads a text as the worker does: as JSON, but `1e10` without a sign is a text."""
    try:
        value = json.loads(text, parse_constant=_refuse)
    except ValueError:
        return text
    is_number = isinstance(value, (int, float)) and not isinstance(value, bool)
    is_hash = is_number and re.search("[eE][0-9]", text)
    return text if is_hash else value


def _refuse(text):
    raise ValueError(text)
