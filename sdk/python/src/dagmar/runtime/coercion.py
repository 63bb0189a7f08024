"""Converts JSON values to the types that annotations ask for."""

from __future__ import annotations

import collections.abc
import json
import os
import sys
import types
import typing
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from dagmar.runtime.outputs import is_model

if TYPE_CHECKING:
    from typing_extensions import TypeAlias

    #: Returns the value with each number as its source text, so that a `str` gets `1.10`, not 1.1.
    LiteralGetter: TypeAlias = Callable[[], Any] | None

_LISTS = (
    list,
    collections.abc.Sequence,
    collections.abc.MutableSequence,
    collections.abc.Collection,
    collections.abc.Iterable,
)
_MAPPINGS = (dict, collections.abc.Mapping, collections.abc.MutableMapping)
_UNIONS = (typing.Union, getattr(types, "UnionType", typing.Union))


class CoercionError(ValueError):
    """A value does not match an annotation. The message is a predicate: "is not a list"."""


def coerce(value: Any, hint: Any, literal: LiteralGetter = None) -> Any:
    """Returns `value` converted to the type `hint`."""
    if type(value) is hint and hint in (bool, int, float, str):
        return value
    if hint is Any or isinstance(hint, (str, typing.TypeVar)):
        return value
    if hint is None or hint is type(None):
        if value is not None:
            raise CoercionError("is not null")
        return None
    if hasattr(hint, "__supertype__"):
        return coerce(value, hint.__supertype__, literal)
    origin = typing.get_origin(hint)
    if _is_ndarray(origin or hint):
        return _to_ndarray(value, hint)
    if origin is not None:
        return _to_generic(value, hint, origin, literal)
    if not isinstance(hint, type):
        return value
    return _to_class(value, hint, literal)


def type_name(hint: Any) -> str:
    """A type as it is written in an annotation."""
    if isinstance(hint, type) and typing.get_origin(hint) is None:
        return hint.__name__
    return str(hint).replace("typing.", "")


def _is_ndarray(hint: Any) -> bool:
    """Whether a type is numpy's `ndarray` or an alias of it, such as `NDArray`."""
    hint = typing.get_origin(hint.__value__) if hasattr(hint, "__value__") else hint
    return hint is not None and hint is getattr(sys.modules.get("numpy"), "ndarray", None)


def _to_ndarray(value: Any, hint: Any) -> Any:
    # Calling `ndarray` itself would interpret the list as a shape.
    numpy = sys.modules["numpy"]
    if value is None or isinstance(value, (str, dict)):
        raise CoercionError("is not a list")
    while typing.get_args(hint):
        hint = typing.get_args(hint)[-1]
    return numpy.array(value, dtype=hint if hint in numpy.sctypeDict.values() else None)


def _to_generic(value: Any, hint: Any, origin: Any, literal: LiteralGetter) -> Any:
    args = typing.get_args(hint)
    if origin in _UNIONS:
        return _to_union(value, hint, literal)
    if origin is typing.Literal:
        for choice in args:
            if (choice == value and type(choice) is type(value)) or str(choice) == value:
                return choice
        raise CoercionError("is not one of " + ", ".join(map(repr, args)))
    if origin is typing.Annotated:
        return coerce(value, args[0], literal)
    if origin in _MAPPINGS:
        _expect(value, dict)
        key_hint, item_hint = args if len(args) == 2 else (Any, Any)
        return {
            coerce(key, key_hint): coerce(item, item_hint, _element(literal, key))
            for key, item in value.items()
        }
    if origin is tuple and args and args[-1] is not Ellipsis:
        _expect(value, list)
        if len(value) != len(args):
            raise CoercionError(f"has {len(value)} items instead of {len(args)}")
        return tuple(coerce(item, args[i], _element(literal, i)) for i, item in enumerate(value))
    if origin in _LISTS or origin in (tuple, set, frozenset, collections.abc.Set):
        _expect(value, list)
        item_hint = args[0] if args else Any
        items = [coerce(item, item_hint, _element(literal, i)) for i, item in enumerate(value)]
        return items if origin in _LISTS else (origin if isinstance(origin, type) else set)(items)
    return value


def _element(literal: LiteralGetter, key: int | str) -> LiteralGetter:
    return None if literal is None else lambda: literal()[key]


def _to_union(value: Any, hint: Any, literal: LiteralGetter) -> Any:
    members = typing.get_args(hint)
    # An exact match is not converted: `Union[int, str]` leaves "1" a string.
    if any(type(value) is member for member in members):
        return value
    for member in members:
        try:
            return coerce(value, member, literal)
        except (TypeError, ValueError):
            continue
    raise CoercionError(f"is not a valid {type_name(hint)}")


def _expect(value: Any, json_type: type) -> None:
    if not isinstance(value, json_type):
        raise CoercionError("is not an object" if json_type is dict else "is not a list")


def _to_class(value: Any, cls: Any, literal: LiteralGetter) -> Any:
    if cls in (bool, int, float, str):
        return _to_scalar(value, cls, literal)
    if cls in (list, dict, tuple, set, frozenset):
        _expect(value, dict if cls is dict else list)
        return cls(value)
    if is_model(cls):
        return _to_model(value, cls)
    if hasattr(cls, "__total__") and issubclass(cls, dict):
        _expect(value, dict)
        return value
    if isinstance(value, cls):
        return value
    if hasattr(cls, "__dataclass_fields__") or hasattr(cls, "_fields"):
        return _to_record(value, cls, literal)
    if hasattr(cls, "fromisoformat") and isinstance(value, str):
        # Python before 3.11 does not accept the suffix Z.
        is_utc = value.endswith("Z") and cls.__name__ != "date"
        return cls.fromisoformat(value[:-1] + "+00:00" if is_utc else value)
    if hasattr(cls, "__members__"):
        return cls[value] if value in cls.__members__ else cls(value)
    if cls.__name__ == "Decimal" and literal is not None:
        return cls(literal())
    return cls(value)


def _to_scalar(value: Any, cls: type, literal: LiteralGetter) -> Any:
    if cls is str:
        if value is None or isinstance(value, (bool, list, dict)):
            return json.dumps(value, ensure_ascii=False)
        if isinstance(value, (int, float)) and literal:
            return literal()
        return str(value)
    if cls is bool:
        spelling = str(value).lower()
        if spelling not in ("true", "false", "1", "0"):
            raise CoercionError("is neither true nor false")
        return spelling in ("true", "1")
    error = CoercionError("is not an integer" if cls is int else "is not a number")
    if value is None or isinstance(value, (list, dict)):
        raise error
    if cls is int and isinstance(value, float) and not value.is_integer():
        raise error
    try:
        return cls(value)
    except ValueError:
        raise error from None


def _to_model(value: Any, cls: Any) -> Any:
    if isinstance(value, dict) and _forbids_extra(cls):
        fields = getattr(cls, "model_fields", None) or getattr(cls, "__fields__", {})
        known = set(fields)
        for field in fields.values():
            known.update(str(name) for name in (field.alias, getattr(field, "validation_alias", 0)))
        value = {name: item for name, item in value.items() if name in known}
    return cls.model_validate(value) if hasattr(cls, "model_validate") else cls.parse_obj(value)


def _forbids_extra(model: Any) -> bool:
    config = getattr(model, "model_config", None)
    if config is not None:
        return bool(config.get("extra") == "forbid")
    return getattr(getattr(model, "__config__", None), "extra", None) == "forbid"


def _to_record(value: Any, cls: Any, literal: LiteralGetter) -> Any:
    """Builds a dataclass or named tuple from a list, or from an object (ignoring unknown keys)."""
    fields = getattr(cls, "__dataclass_fields__", {})
    names = list(fields or cls._fields)
    if isinstance(value, list):
        value, literal = dict(zip(names, value)), None
    _expect(value, dict)
    hints = _field_hints(cls)
    defaults = {name: field.default for name, field in fields.items()}
    for name, default in getattr(cls, "_field_defaults", defaults).items():
        if default is None and value.get(name) is None:
            hints[name] = Any
    arguments = {
        name: coerce(value[name], hints.get(name, Any), _element(literal, name))
        for name in names
        if name in value
    }
    try:
        return cls(**arguments)
    except TypeError as error:
        raise CoercionError(f"does not match: {error}") from None


def argument_hints(function: Any) -> dict[str, Any]:
    """The argument types of a function or class, with string annotations resolved."""
    hints = {}
    if type(function) is not types.FunctionType or hasattr(function, "__signature__"):
        # A class such as a pydantic model has its annotations only there.
        with suppress(TypeError, ValueError):
            declared = signature(function).parameters.values()
            hints = {p.name: p.annotation for p in declared if p.annotation is not p.empty}
    function = function.__init__ if isinstance(function, type) else function  # type: ignore[misc]
    annotations = _annotations(function)
    if not all(hint is None or type(hint) is type for hint in annotations.values()):
        # Not `get_type_hints(function)`: before Python 3.11, a default of None changes its result.
        annotations = _resolve_all(annotations, _globals(function))
    return {**hints, **annotations} if hints else annotations


def signature(function: Any) -> Any:
    """Like `inspect.signature`, also if an annotation has a name that is not defined."""
    import inspect

    if sys.version_info >= (3, 14):
        from annotationlib import Format

        return inspect.signature(function, annotation_format=Format.FORWARDREF)
    return inspect.signature(function)


def _annotations(function: Any) -> dict[str, Any]:
    try:
        return getattr(function, "__annotations__", None) or {}
    except NameError:
        # Since Python 3.14 they are evaluated only now.
        module = __import__("annotationlib")
        return dict(module.get_annotations(function, format=module.Format.STRING))


def _globals(function: Any) -> dict[str, Any]:
    while hasattr(function, "__wrapped__"):
        function = function.__wrapped__
    return getattr(function, "__globals__", {})


def with_data_paths(value: Any, function: Any) -> Any:
    """Turns the paths in a result into a `File` or a `Dir` where the annotation asks for one."""
    if type(value) in (bool, int, float):
        return value
    hint = _annotations(function).get("return")
    # Resolving is slow, and a lazy import of these classes happens only then.
    may_be_data = "dagmar.files" in sys.modules or (
        isinstance(hint, str) and ("File" in hint or "Dir" in hint)
    )
    if hint is None or not may_be_data:
        return value
    return _to_data_paths(value, hint if type(hint) is type else _resolve(hint, _globals(function)))


def _to_data_paths(value: Any, hint: Any) -> Any:
    if not _mentions_data(hint):
        return value
    origin, args = typing.get_origin(hint), typing.get_args(hint)
    if origin is None:
        is_path = isinstance(value, (str, os.PathLike)) and not isinstance(value, hint)
        return hint(os.fspath(value)) if is_path else value
    if origin in _UNIONS:
        members = [member for member in args if member is not type(None)]
        return _to_data_paths(value, members[0]) if len(members) == 1 else value
    if type(value) is dict and len(args) == 2:
        return {key: _to_data_paths(item, args[1]) for key, item in value.items()}
    if type(value) not in (list, tuple):
        return value
    hints = args if origin is tuple and len(args) == len(value) and ... not in args else None
    return type(value)(map(_to_data_paths, value, hints or [args[0]] * len(value)))


def _mentions_data(hint: Any) -> bool:
    data_path = getattr(sys.modules.get("dagmar.files"), "DataPath", ())
    if typing.get_origin(hint) is None:
        return isinstance(hint, type) and issubclass(hint, data_path)
    return any(map(_mentions_data, typing.get_args(hint)))


def _field_hints(cls: type) -> dict[str, Any]:
    try:
        return typing.get_type_hints(cls)
    except Exception:
        hints = {}
    for base in reversed(cls.__mro__):
        namespace = {**vars(base), **getattr(sys.modules.get(base.__module__), "__dict__", {})}
        hints.update(_resolve_all(vars(base).get("__annotations__", {}), namespace))
    return hints


def _resolve_all(annotations: dict[str, Any], namespace: dict[str, Any]) -> dict[str, Any]:
    return {
        name: _resolve(hint, namespace) for name, hint in annotations.items() if name != "return"
    }


def _resolve(hint: Any, namespace: dict[str, Any]) -> Any:
    def holder() -> None:
        """Carries the annotation to `get_type_hints`, which resolves nested forward references."""

    try:
        hint = getattr(hint, "__forward_arg__", hint)
        # Under `from __future__ import annotations`, a quoted annotation is quoted twice.
        for _ in range(2):
            hint = _evaluate(hint, namespace) if isinstance(hint, str) else hint
        if type(hint) is type:
            return hint
        holder.__annotations__ = {"hint": hint}
        return typing.get_type_hints(holder, namespace)["hint"]
    except Exception:
        # A name imported only for type checking disables conversion for this annotation alone.
        return Any


def _evaluate(annotation: str, namespace: dict[str, Any]) -> Any:
    try:
        return eval(annotation, namespace)
    except TypeError:
        # Python 3.9 does not support `X | Y` on types.
        import ast

    class RewriteUnions(ast.NodeTransformer):
        def visit_BinOp(self, node: ast.BinOp) -> ast.expr:
            if not isinstance(node.op, ast.BitOr):
                return node
            members = ast.Tuple([self.visit(node.left), self.visit(node.right)], ast.Load())
            return ast.Subscript(ast.Name("_Union", ast.Load()), members, ast.Load())

    tree = RewriteUnions().visit(ast.parse(annotation, mode="eval"))
    return eval(ast.unparse(tree), namespace, {"_Union": typing.Union})
