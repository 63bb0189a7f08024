"""Finds the numbers, strings and booleans that the code of a task takes from globals.

A step imports its module anew, so it misses what the program that started its run has assigned.
The step records salted hashes of its values, and `cli/src/follow/changed_globals.rs` compares them
with those of the program. The same record says which of the environment variables that the code
names are set. Steps run this, so it reads no source and imports little.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from types import CodeType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any

from dagmar.authoring import locations
from dagmar.runtime import attempt, outputs, parameters, tracing

# `hashlib` loads OpenSSL, which takes longer than a short call.
try:
    sha256 = __import__("_sha2" if sys.version_info >= (3, 12) else "_sha256").sha256
except ImportError:
    from hashlib import sha256

#: The longest record that a worker accepts (`worker/environment/src/task/outputs.rs`).
_RECORD_BYTES_MAX = 4096
#: Enough to tell two values apart, and too few to identify a secret.
_HASH_DIGITS = 8
#: The later items of a map would only repeat what these have recorded.
_REPORTING_ITEMS = 16
#: A longer string in the code is not taken for a key, and a larger dictionary not for settings.
_KEY_CHARS_MAX = 64
_SETTINGS_MAX = 64

_MAIN = "__main__"
_ABSENT = object()
#: Starts the name under which an environment variable is recorded.
_VARIABLE_PREFIX = "$"

#: A dictionary, a class or an instance, and one of its keys or attributes.
Place = tuple[Any, str]


def find(definition: Any) -> dict[str, Place]:
    """The plain values that a function or class names, also through the project's other code."""
    return _Search(definition).run()


def read(place: Place) -> Any:
    """Runs no method of the owner, which may be a lazy proxy."""
    owner, key = place
    kind = type(owner)
    if issubclass(kind, dict):
        return dict.get(owner, key, _ABSENT)
    if issubclass(kind, type):
        return next((vars(base)[key] for base in owner.__mro__ if key in vars(base)), _ABSENT)
    attributes = _attributes(owner)
    if key in attributes:
        return attributes[key]
    member = read((kind, key))
    if type(member) is MemberDescriptorType:
        # A slot, which may be empty.
        with suppress(AttributeError, TypeError):
            return member.__get__(owner)
    return member


def is_plain(value: object) -> bool:
    # Whatever defines other numbers, such as NumPy, has imported that module.
    number = getattr(sys.modules.get("numbers"), "Number", int)
    return value is None or issubclass(type(value), (int, float, str, number))


def as_text(value: Any) -> str:
    """Is equal for equal plain values, in any copy of the project."""
    if value is None or type(value) is bool:
        return repr(value)
    if isinstance(value, str):
        text = str.__str__(value)
        if text.startswith(os.sep):
            text = text.replace(locations.project_directories()[0], "\0")
        return f"'{text}"
    if isinstance(value, float):
        return float.__repr__(value)
    # Python refuses to write a large integer in decimal.
    return hex(value) if hasattr(value, "__index__") else str(value)


def of_caller(definitions: list[Any]) -> dict[str, str]:
    """The hashes of the values in this program, under the names that steps have for them.

    They have no salt, so they must not leave this machine.
    """
    script = locations.script_module() or _MAIN
    hashes = {}
    for definition in definitions:
        for name, digest in _hashes(definition).items():
            # A step may well have a variable that the program lacks.
            if name.startswith(_VARIABLE_PREFIX) and not _is_set(name[1:]):
                continue
            module, _, rest = name.partition(".")
            hashes[f"{script}.{rest}" if module == _MAIN else name] = digest
    # The globals of a notebook travel with its functions.
    return {name: digest for name, digest in hashes.items() if not name.startswith(_MAIN)}


class _StepRecord:
    """Records the values with which a process has started, once for its function."""

    def __init__(self) -> None:
        self._definition: Any = None
        self._hashes: dict[str, str] | None = None
        self._module_count = 0

    def begin(self, definition: Any) -> None:
        """Call it before the task runs, since that may change the values."""
        if definition is self._definition:
            return
        self._definition = definition
        self._hashes = _hashes(definition) if _should_report() else None
        self._module_count = len(sys.modules)

    def end(self) -> None:
        hashes, self._hashes = self._hashes, None
        if hashes is None:
            return
        if len(sys.modules) != self._module_count:
            # The task may have imported its settings in its body.
            for name, digest in _hashes(self._definition).items():
                hashes.setdefault(name, digest)
        if hashes:
            outputs.append([outputs.record("global", "values", _salted(hashes))])


STEP_RECORD = _StepRecord()


def _should_report() -> bool:
    # Only the tasks of a `@dg.pipeline` have a caller.
    if attempt.conversion != attempt.NONE:
        return False
    # The cached result of an item can serve at any position.
    indices = os.environ.get("DAGMAR_ITEM", "0").split(".")
    return tracing.IS_TRACED or all(int(index or 0) < _REPORTING_ITEMS for index in indices)


def _hashes(definition: Any) -> dict[str, str]:
    search = _Search(definition)
    hashes = {name: _hash(as_text(read(place))) for name, place in search.run().items()}
    # The tasks that a dynamic function calls run in other steps, with their own variables.
    is_dynamic = type(definition).__module__ == "dagmar.authoring.sections"
    for function in search.functions[:1] if is_dynamic else search.functions:
        for variable in _variables(function):
            hashes[_VARIABLE_PREFIX + variable] = _hash(as_text(_is_set(variable)))
    return hashes


def _variables(function: FunctionType) -> list[str]:
    """The upper-case names among the strings of code that uses the environment."""
    texts = []
    for code in _nested_code(function.__code__):
        if "environ" in code.co_names or "getenv" in code.co_names:
            texts += [constant for constant in code.co_consts if type(constant) is str]
    return [text for text in texts if text.isidentifier() and text.isupper()]


def _is_set(variable: str) -> bool:
    return os.fsencode(variable) in parameters.environment()


def _hash(text: str) -> str:
    return str(sha256(text.encode("utf-8", "surrogatepass")).hexdigest())


def _salted(hashes: dict[str, str]) -> str:
    """A line with the salt, and a line `HASH NAME` for each value that fits."""
    salt = os.urandom(8).hex()
    lines = [salt]
    size = len(salt)
    # The entries of dictionaries come last, because the code may not use them all.
    for name, digest in sorted(hashes.items(), key=lambda item: "[" in item[0]):
        line = f"{_hash(salt + digest)[:_HASH_DIGITS]} {name}"
        size += len(line.encode()) + 1
        if size > _RECORD_BYTES_MAX:
            break
        lines.append(line)
    return "\n".join(lines)


class _Search:
    """Follows the names in compiled code, which does not show to which object each belongs.

    So it looks for every name in every module, class, object and dictionary that it has reached.
    """

    def __init__(self, definition: Any) -> None:
        self._found: dict[str, Place] = {}
        #: The values to visit, with their names.
        self._pending: list[tuple[str, Any]] = [("", definition)]
        self._seen: set[tuple[int, bool]] = set()
        #: The names and short strings in the code so far. A dictionary keeps their order.
        self._words: dict[str, None] = {}
        #: What may have these words, each with the start of the names of its entries.
        self._owners: list[tuple[str, Any]] = []
        #: The functions of the project that it has visited.
        self.functions: list[FunctionType] = []

    def run(self) -> dict[str, Place]:
        searched: dict[int, int] = {}
        while self._pending:
            # A visit appends to the list.
            for name, value in self._pending:
                # An object that was reached without a name counts again when it has one.
                key = id(value), bool(name) and not _has_own_name(value)
                if key not in self._seen:
                    self._seen.add(key)
                    self._visit(name, value)
            self._pending = []

            words = list(self._words)
            for index, (prefix, owner) in enumerate(self._owners):
                for word in words[searched.get(index, 0) :]:
                    self._take(prefix, owner, word)
                searched[index] = len(words)
        return self._found

    def _take(self, prefix: str, owner: Any, key: str) -> None:
        value = read((owner, key))
        if value is _ABSENT or key.startswith("__"):
            return
        name = f"{prefix}{key!r}]" if prefix.endswith("[") else prefix + key
        if is_plain(value):
            self._found.setdefault(name, (owner, key))
        else:
            self._pending.append((name, value))

    def _visit(self, name: str, value: Any) -> None:
        # `isinstance` would evaluate a lazy proxy.
        kind = type(value)
        if kind is ModuleType:
            if locations.is_project_module(value):
                self._owners.append((f"{value.__name__}.", vars(value)))
        elif issubclass(kind, type):
            self._visit_class(value)
        elif kind is MethodType:
            self._pending += [("", value.__func__), ("", value.__self__)]
        elif kind in (staticmethod, classmethod):
            self._pending.append(("", value.__func__))
        elif kind is property:
            self._pending.append(("", value.fget))
        elif issubclass(kind, dict):
            self._visit_dictionary(name, value)
        elif kind is FunctionType:
            self._visit_function(value)
        else:
            self._visit_object(name, value)

    def _visit_function(self, function: FunctionType) -> None:
        self._pending.append(("", vars(function).get("__wrapped__")))
        if not locations.is_project_function(function):
            return
        self.functions.append(function)
        # A decorator keeps the function that it wraps in a closure.
        for cell in function.__closure__ or ():
            with suppress(ValueError):
                self._pending.append(("", cell.cell_contents))

        namespace = function.__globals__
        for code in _nested_code(function.__code__):
            for name in code.co_names:
                self._words[name] = None
                self._take(f"{namespace.get('__name__')}.", namespace, name)
                # The function may import a module in its body.
                for module in (name, f"{namespace.get('__package__')}.{name}"):
                    if module in sys.modules:
                        self._pending.append(("", sys.modules[module]))
            for constant in code.co_consts:
                if type(constant) is str and len(constant) <= _KEY_CHARS_MAX:
                    self._words[constant] = None

    def _visit_class(self, cls: type) -> None:
        if not _is_project_class(cls):
            return
        self._owners.append((f"{cls.__module__}.{cls.__qualname__}.", cls))
        # Python calls some methods that no code names.
        for base in filter(_is_project_class, cls.__mro__):
            self._pending += [("", member) for member in vars(base).values()]

    def _visit_dictionary(self, name: str, value: dict[Any, Any]) -> None:
        if not name:
            return
        self._owners.append((f"{name}[", value))
        if dict.__len__(value) > _SETTINGS_MAX:
            return
        # The code may use the dictionary as a whole, as in `Model(**SETTINGS)`.
        for key in list(dict.keys(value)):
            if type(key) is str:
                self._take(f"{name}[", value, key)

    def _visit_object(self, name: str, value: Any) -> None:
        kind = type(value)
        attributes = _attributes(value)
        self._pending += [("", kind), ("", attributes.get("__wrapped__"))]
        module = str(kind.__module__)
        if module.startswith("dagmar."):
            self._pending.append(("", attributes.get("function")))
        elif name and (module in ("argparse", "types") or _is_project_class(kind)):
            self._owners.append((f"{name}.", value))


def _has_own_name(value: Any) -> bool:
    return issubclass(type(value), (FunctionType, ModuleType, type))


def _attributes(value: Any) -> dict[str, Any]:
    try:
        attributes: dict[str, Any] = object.__getattribute__(value, "__dict__")
    except (AttributeError, TypeError):
        return {}
    return attributes


def _is_project_class(cls: type) -> bool:
    return cls.__module__ == _MAIN or locations.is_project_module(sys.modules.get(cls.__module__))


def _nested_code(code: CodeType) -> list[CodeType]:
    found = [code]
    for outer in found:
        found += [constant for constant in outer.co_consts if type(constant) is CodeType]
    return found
