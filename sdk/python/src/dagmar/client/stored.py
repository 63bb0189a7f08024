"""Turns the values in a run log into Python objects, downloading what they refer to."""

from __future__ import annotations

import atexit
import json
import os
import re
import shutil
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from dagmar.authoring import project
from dagmar.client.binary import Target
from dagmar.errors import Error
from dagmar.runtime import objects, values
from dagmar.runtime.values import EXPRESSION_KEY, OBJECT_KEY, REFERENCE_KEY

#: The content hash that names a file in the catalog.
_HASH = re.compile("[0-9a-f]{64}$")

#: Limits the length of a command line.
_MAX_FILES_PER_DOWNLOAD = 1000

#: Stands for the output of a step that did not run.
_SKIPPED = object()


class Store:
    """The catalog of a directory or a cluster. It is a `values.Source`."""

    def __init__(self, target: Target) -> None:
        self._target = target
        self.catalog = Path(project.state_directory(target.directory), "catalog")
        #: Copies of files and directories, which last until the program ends.
        self._copies: dict[str, Path] = {}

    def load(self, stored: Any) -> Any:
        """Decodes a value whose expressions refer to no parameters; see `resolve`."""
        stored = self.expand(stored)
        self.fetch([stored])
        return values.decode(stored, self)

    def fetch(self, stored: Iterable[Any]) -> None:
        """Downloads the data of several values with few commands."""
        references = list(values.references(list(stored)))
        self._download([it["sha256"] for it in references if it[REFERENCE_KEY] == "object"])
        self._copy([it for it in references if it[REFERENCE_KEY] != "object"])

    def expand(self, stored: Any) -> Any:
        """Inlines large values, which the run log stores only as hashes."""
        if isinstance(stored, list):
            return [self.expand(item) for item in stored]
        if not isinstance(stored, dict):
            return stored
        if not _is_large(stored):
            return {key: self.expand(item) for key, item in stored.items()}
        self._download([stored["dagmar_value"]])
        return self.expand(json.loads(self._blob(stored["dagmar_value"]).read_bytes()))

    def resolve(self, stored: Any, scope: Mapping[str, Any]) -> Any:
        """Replaces the parameters in expressions by their stored values in `scope`.

        Whatever is computed from a parameter that is not there is None.
        """
        resolved = self._resolve(stored, scope)
        return None if resolved is _SKIPPED else resolved

    def parameter(self, name: str) -> Any:
        return self.load(self.stored(name))

    def stored(self, name: str) -> Any:
        raise LookupError(f"the value refers to the parameter `{name}`, which is not in its scope")

    def path(self, reference: dict[str, Any]) -> Path:
        return self._copies[_key(reference)]

    def pickle(self, reference: dict[str, Any]) -> memoryview:
        with self._blob(reference["sha256"]).open("rb") as file:
            return objects.content_of(file)

    def _resolve(self, stored: Any, scope: Mapping[str, Any]) -> Any:
        if isinstance(stored, list):
            return [self.resolve(item, scope) for item in stored]
        if not isinstance(stored, dict):
            return stored
        operation = stored.get(EXPRESSION_KEY)
        if operation in (None, "tuple"):
            return {key: self.resolve(item, scope) for key, item in stored.items()}
        if operation == "parameter":
            name = stored["of"][0]
            return self._resolve(scope[name], scope) if name in scope else _SKIPPED
        if operation == "failed_indices":
            name = stored["of"][0]
            return values.failed_indices(self.expand(scope[name])) if name in scope else _SKIPPED
        operands = [self._resolve(operand, scope) for operand in stored["of"]]
        if any(operand is _SKIPPED for operand in operands):
            return _SKIPPED
        if operation == "getitem" and _is_plain(operands[0]) and type(operands[1]) in (int, str):
            # The data of the other elements is then not needed.
            return operands[0][operands[1]]
        return values.expression(operation, *operands)

    def _blob(self, name: str) -> Path:
        # Anybody may have written the record, and any other name could be a path.
        if not _HASH.fullmatch(name):
            raise Error(f"the record refers to {name!r}, which is not a hash")
        return self.catalog / name

    def _download(self, hashes: list[str]) -> None:
        missing = [it for it in dict.fromkeys(hashes) if not self._blob(it).exists()]
        for start in range(0, len(missing), _MAX_FILES_PER_DOWNLOAD):
            self._target.query("catalog", "path", *missing[start : start + _MAX_FILES_PER_DOWNLOAD])

    def _copy(self, references: list[dict[str, Any]]) -> None:
        missing = {_key(it): it for it in references if _key(it) not in self._copies}
        if not missing:
            return
        directory = tempfile.mkdtemp(prefix="dagmar-")
        atexit.register(shutil.rmtree, directory, ignore_errors=True)
        listing = json.dumps(list(missing.values()))
        self._target.query("catalog", "get-values", directory, stdin=listing)
        for index, (key, reference) in enumerate(missing.items()):
            self._copies[key] = Path(directory, str(index), decode_name(reference["name"]))


class LazyValues(Mapping[str, Any]):
    """Values by name. Each is loaded when it is used, since one may be a whole data set."""

    def __init__(self, store: Store, stored: Mapping[str, Any]) -> None:
        self._store, self._stored = store, stored

    def __getitem__(self, name: str) -> Any:
        return self._store.load(self._stored[name])

    def __contains__(self, name: object) -> bool:
        return name in self._stored

    def __iter__(self) -> Iterator[str]:
        return iter(self._stored)

    def __len__(self) -> int:
        return len(self._stored)

    def __repr__(self) -> str:
        return repr({name: view(stored) for name, stored in self._stored.items()})


def view(stored: Any) -> Any:
    """What a stored value looks like. This neither downloads nor unpickles anything."""
    if isinstance(stored, list):
        return [view(item) for item in stored]
    if not isinstance(stored, dict):
        return stored
    if _is_plain(stored):
        return {key: view(item) for key, item in stored.items()}
    if OBJECT_KEY in stored:
        return stored[OBJECT_KEY]
    if stored.get(EXPRESSION_KEY) in values.PARSERS:
        return view(stored["of"][0])
    if EXPRESSION_KEY in stored:
        return view(stored["of"]) if stored[EXPRESSION_KEY] == "tuple" else "<computed>"
    if _is_large(stored):
        return f"<{stored['bytes']} bytes of JSON>"
    if stored[REFERENCE_KEY] == "object":
        return f"<{stored.get('type', 'object').rpartition('.')[2]}>"
    return decode_name(stored["name"])


def visible(stored: Mapping[str, Any]) -> dict[str, Any]:
    """The parameters without those that the Python API adds for itself."""
    return {name: value for name, value in stored.items() if not name.startswith("_")}


def decode_name(name: str | list[int]) -> str:
    """JSON has a name that is not UTF-8 as a list of bytes."""
    return name if isinstance(name, str) else os.fsdecode(bytes(name))


def _is_plain(stored: Any) -> bool:
    """Whether a value is a list or a dictionary that stands for itself."""
    if not isinstance(stored, dict):
        return isinstance(stored, list)
    is_encoded = OBJECT_KEY in stored or EXPRESSION_KEY in stored or values.is_reference(stored)
    return not is_encoded and not _is_large(stored)


def _is_large(stored: Mapping[str, Any]) -> bool:
    has_keys = stored.keys() == {"dagmar_value", "bytes"}
    return has_keys and _HASH.match(str(stored["dagmar_value"])) is not None


def _key(reference: Mapping[str, Any]) -> str:
    return json.dumps(reference, sort_keys=True)
