"""Follows and compares type annotations.

The checks are conservative: whatever they do not understand counts as `Any`, and passes.
"""

from __future__ import annotations

import numbers
import os
import sys
import types
import typing
from collections import abc
from dataclasses import is_dataclass
from pathlib import PurePath
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from dagmar.authoring.options import suggestion
from dagmar.errors import PipelineError
from dagmar.files import Dir, File

NONE = type(None)

_UNIONS = (Union, getattr(types, "UnionType", Union))
_SCALARS = (bool, int, float, str, bytes, NONE)
#: The generic classes whose only argument is the type of their items.
_COLLECTIONS = (
    *(list, set, frozenset, abc.Sequence, abc.Collection, abc.Set),
    *(abc.Iterable, abc.Iterator, abc.AsyncIterable, abc.AsyncIterator),
)
_NUMBERS: dict[type, type] = {int: numbers.Integral, float: numbers.Real, complex: numbers.Complex}


def resolve(annotation: Any, namespace: dict[str, Any]) -> Any:
    """Evaluates the strings in an annotation. `Any` if that fails, as under `TYPE_CHECKING`."""
    holder = types.SimpleNamespace(__annotations__={"value": annotation})
    try:
        return _unwrap(typing.get_type_hints(holder, namespace)["value"])
    except Exception:
        return Any


def _unwrap(hint: Any) -> Any:
    """Removes `Annotated`, `NewType` and `type` aliases."""
    if get_origin(hint) is Annotated:
        return _unwrap(get_args(hint)[0])
    if type(hint).__name__ == "TypeAliasType":
        return _unwrap(hint.__value__)
    if hasattr(hint, "__supertype__"):
        return _unwrap(hint.__supertype__)
    return NONE if hint is None else hint


def class_of(hint: Any) -> type | None:
    """The class of the values of a type, if they have one that can be tested for."""
    hint = _unwrap(hint)
    cls = get_origin(hint) or hint
    if not isinstance(cls, type) or cls in (Any, object, *_UNIONS):
        return None
    if _is_typed_dict(cls):
        return dict
    return None if getattr(cls, "_is_protocol", False) else cls


def _is_typed_dict(cls: Any) -> bool:
    return isinstance(cls, type) and issubclass(cls, dict) and hasattr(cls, "__total__")


def alternatives(hint: Any) -> tuple[Any, ...]:
    hint = _unwrap(hint)
    return get_args(hint) if get_origin(hint) in _UNIONS else (hint,)


def list_of(item: Any) -> Any:
    return types.GenericAlias(list, (item,))


def tuple_of(items: abc.Iterable[Any]) -> Any:
    return types.GenericAlias(tuple, tuple(items))


def union_of(options: abc.Iterable[Any]) -> Any:
    try:
        return Union[tuple(options)]
    except TypeError:
        # An annotation can be any object.
        return Any


def describe(hint: Any) -> str:
    hint = _unwrap(hint)
    origin, arguments = get_origin(hint), get_args(hint)
    if origin in _UNIONS:
        return " | ".join(map(describe, arguments))
    if origin is Literal:
        return " | ".join(map(repr, arguments))
    if origin is not None and any(argument is not Any for argument in arguments):
        return f"{describe(origin)}[{', '.join(map(describe, arguments))}]"
    if hint is NONE or hint is Ellipsis:
        return "None" if hint is NONE else "..."
    return str(getattr(origin or hint, "__name__", hint))


# The parts of a type


def elements(hint: Any) -> list[Any] | None:
    """The types in a tuple of fixed length, which may be a `NamedTuple`."""
    cls, arguments = class_of(hint), get_args(_unwrap(hint))
    if cls is tuple:
        return list(arguments) if arguments and Ellipsis not in arguments else None
    if cls is not None and issubclass(cls, tuple) and hasattr(cls, "_fields"):
        return [_fields(cls).get(name, Any) for name in cls._fields]
    return None


def item(hint: Any) -> Any:
    """The type of what a loop or a map over this type gets."""
    hint, cls = _unwrap(hint), class_of(hint)
    origin, arguments = get_origin(hint), get_args(hint)
    if cls is Dir:
        return File
    is_uniform = origin in (*_COLLECTIONS, abc.Generator, abc.AsyncGenerator) or (
        origin is tuple and Ellipsis in arguments
    )
    return arguments[0] if is_uniform and arguments else Any


def is_iterable(hint: Any) -> bool:
    """False for the types that a map certainly cannot, or should not, iterate over."""
    return class_of(hint) not in (*_SCALARS, File)


def attribute(hint: Any, name: str) -> Any:
    """The type of an attribute. Raises `PipelineError` if the type cannot have it."""
    cls = class_of(hint)
    if cls is None:
        return Any
    fields = _fields(cls)
    if name in fields:
        return fields[name]
    if _has_fixed_attributes(cls) and not hasattr(cls, name):
        known = fields or [other for other in dir(cls) if not other.startswith("_")]
        advice = f'; write `["{name}"]`' if cls is dict else suggestion(name, known)
        raise PipelineError(f"`{describe(hint)}` has no field `{name}`{advice}")
    return Any


def subscript(hint: Any, key: object) -> Any:
    """The type of `value[key]`. Raises `PipelineError` if the type cannot have that key."""
    hint, cls = _unwrap(hint), class_of(hint)
    if _is_typed_dict(hint) and isinstance(key, str):
        fields = _fields(hint)
        if key not in fields:
            raise PipelineError(f"`{describe(hint)}` has no key `{key}`{suggestion(key, fields)}")
        return fields[key]
    if (parts := elements(hint)) is not None and isinstance(key, int):
        if not -len(parts) <= key < len(parts):
            raise PipelineError(f"`{describe(hint)}` has no element {key}")
        return parts[key]
    if cls is not None and _has_fixed_attributes(cls) and not hasattr(cls, "__getitem__"):
        advice = f"; write `.{key}`" if isinstance(key, str) and key in _fields(cls) else ""
        raise PipelineError(f"`{describe(hint)}` cannot be indexed{advice}")
    if cls in (dict, abc.Mapping) and len(get_args(hint)) == 2:
        return get_args(hint)[1]
    if isinstance(key, slice):
        return hint if cls is list else Any
    return item(hint)


def operation(name: str, left: Any, right: Any) -> Any:
    """The type of the result of a binary operator."""
    classes = {class_of(left), class_of(right)}
    if not classes <= {bool, int, float, str}:
        return Any
    if name in ("lt", "le", "eq", "ne", "ge", "gt") or (
        name in ("and", "or") and classes == {bool}
    ):
        return bool
    if str in classes:
        return str
    if float in classes or name == "truediv":
        return float
    return Any if name == "pow" else int


def _fields(cls: type) -> dict[str, Any]:
    fields = {}
    for base in reversed(cls.__mro__):
        namespace = getattr(sys.modules.get(base.__module__), "__dict__", {})
        if sys.version_info >= (3, 14):
            import annotationlib

            own = annotationlib.get_annotations(base, format=annotationlib.Format.FORWARDREF)
        else:
            own = vars(base).get("__annotations__", {})
        if isinstance(own, dict):
            fields.update({name: resolve(hint, namespace) for name, hint in own.items()})
    return fields


def _has_fixed_attributes(cls: type) -> bool:
    if hasattr(cls, "model_fields"):
        return bool(getattr(cls, "model_config", {}).get("extra") != "allow")
    if is_dataclass(cls):
        return not hasattr(cls, "__post_init__") and not hasattr(cls, "__getattr__")
    return cls in (*_SCALARS, list, dict, tuple, set, File, Dir) or elements(cls) is not None


# Comparisons


def is_assignable(given: Any, expected: Any) -> bool:
    """False if no value of the type `given` has the type `expected`."""
    return any(_is_assignable(a, b) for a in alternatives(given) for b in alternatives(expected))


def are_disjoint(first: Any, second: Any) -> bool:
    """True if no value has both types. Classes other than scalars may have a common subclass."""
    if is_assignable(first, second) or is_assignable(second, first):
        return False
    return any(all(it in _SCALARS for it in alternatives(hint)) for hint in (first, second))


def _is_assignable(given: Any, expected: Any) -> bool:
    source, target = class_of(given), class_of(expected)
    if source is None or target is None:
        return True
    if not _is_related(source, target):
        return False
    parts, expected_parts = elements(given), elements(expected)
    if parts is not None and expected_parts is not None:
        return len(parts) == len(expected_parts) and all(map(is_assignable, parts, expected_parts))
    if issubclass(source, abc.Mapping) and issubclass(target, abc.Mapping):
        return all(map(is_assignable, get_args(given), get_args(expected)))
    return source is Dir or is_assignable(item(given), item(expected))


def _is_related(source: type, target: type) -> bool:
    # Running a notebook cell again defines another class with the same name.
    names = {(base.__module__, base.__qualname__) for base in source.__mro__}
    if (target.__module__, target.__qualname__) in names:
        return True
    # The result of a generator is a list, and a file object is not a subclass of `typing.IO`.
    if (
        source is list and target in (abc.Iterator, abc.Generator)
    ) or target.__module__ == "typing":
        return True
    try:
        is_narrowing = issubclass(target, source) and target not in (bool, File, Dir)
        return is_narrowing or issubclass(source, _NUMBERS.get(target, target))
    except TypeError:
        return True


def accepts(expected: Any, value: Any, hint_of: abc.Callable[[Any], Any]) -> bool:
    """False if a value does not have a type. `hint_of` gives the type of a value in it."""
    return any(_accepts(_unwrap(hint), value, hint_of) for hint in alternatives(expected))


def _accepts(expected: Any, value: Any, hint_of: abc.Callable[[Any], Any]) -> bool:
    target = class_of(expected)
    if get_origin(expected) is Literal and type(value) in _SCALARS:
        return value in get_args(expected)
    if target is None:
        return True
    if type(value) in (list, tuple, range) and (target is tuple or target in _COLLECTIONS):
        # Code that is annotated with one kind of sequence usually works with the others.
        parts = elements(expected) or [item(expected)] * len(value)
        pairs = (pair for pair in zip(parts, value) if pair[0] is not Any)
        return len(parts) == len(value) and all(accepts(*pair, hint_of) for pair in pairs)
    if type(value) is dict and target in (dict, abc.Mapping) and len(get_args(expected)) == 2:
        keys, values = get_args(expected)
        return all(
            accepts(keys, k, hint_of) and accepts(values, v, hint_of) for k, v in value.items()
        )
    given = hint_of(value)
    is_array = given is type(value) and hasattr(given, "__array__") and hasattr(given, "__len__")
    return (is_array and target in _COLLECTIONS) or is_assignable(given, expected)


def with_data_paths(value: Any, expected: Any) -> Any:
    """Turns text and paths into a `File` or a `Dir` where the annotation asks for one."""
    options = [hint for hint in alternatives(expected) if hint is not NONE]
    if len(options) != 1:
        return value
    cls = class_of(options[0])
    if cls in (File, Dir) and isinstance(value, (str, PurePath)):
        # `directory / name` is a `Dir` even if it names a file.
        return value if type(value) is cls else cls(os.fspath(value))
    if type(value) in (list, tuple) and class_of(item(options[0])) in (File, Dir):
        return type(value)(with_data_paths(part, item(options[0])) for part in value)
    return value


def is_immutable(hint: Any) -> bool:
    return get_origin(hint) is Literal or class_of(hint) in (NONE, bool, int, float, str, File, Dir)
