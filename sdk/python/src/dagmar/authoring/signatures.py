"""Binds the arguments of a call to a function's parameters, and checks their names and types."""

from __future__ import annotations

import functools
import inspect
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from inspect import BoundArguments, Parameter
from typing import Any

from dagmar.authoring import hints
from dagmar.authoring.options import suggestion
from dagmar.authoring.references import Reference, hint_of
from dagmar.authoring.run_results import RunResult
from dagmar.errors import PipelineError

VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)

_ANYTHING = inspect.signature(lambda *args, **kwargs: None)


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """The signature, with evaluated annotations. A missing or unresolvable one is `Any`."""
    options: dict[str, Any] = {}
    if sys.version_info >= (3, 14):
        import annotationlib

        options["annotation_format"] = annotationlib.Format.FORWARDREF
    try:
        signature = inspect.signature(function, **options)
    except (TypeError, ValueError):
        # Functions written in C may have no signature.
        signature = _ANYTHING
    namespace = getattr(inspect.unwrap(function), "__globals__", {})

    def resolve(annotation: Any) -> Any:
        return Any if annotation is Parameter.empty else hints.resolve(annotation, namespace)

    return signature.replace(
        parameters=[
            p.replace(annotation=resolve(p.annotation)) for p in signature.parameters.values()
        ],
        return_annotation=resolve(signature.return_annotation),
    )


def method_signature(cls: type, name: str) -> inspect.Signature:
    """The signature of a method, without `self`."""
    method = getattr(cls, name)
    if method is object.__init__:
        return inspect.Signature()
    signature = signature_of(method)
    parameters = list(signature.parameters.values())
    if isinstance(inspect.getattr_static(cls, name), (staticmethod, classmethod)):
        return signature
    has_self = parameters and parameters[0].kind not in VARIADIC
    return signature.replace(parameters=parameters[1:]) if has_self else signature


def bind(
    name: str,
    signature: inspect.Signature,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    *,
    partial: bool = False,
) -> BoundArguments:
    """Checks a call of the function `name`. With `partial`, arguments may be missing."""
    parameters = signature.parameters
    if not any(p.kind is p.VAR_KEYWORD for p in parameters.values()):
        for keyword in kwargs:
            if keyword not in parameters:
                advice = suggestion(keyword, parameters) or f"; it takes ({', '.join(parameters)})"
                if keyword == "key":
                    advice = f"; to identify the call, write `{name}.options(key=...)(...)`"
                raise PipelineError(f"`{name}` has no argument `{keyword}`{advice}")
    try:
        bound = (signature.bind_partial if partial else signature.bind)(*args, **kwargs)
    except TypeError as error:
        raise PipelineError(f"`{name}({', '.join(parameters)})`: {error}") from None
    for key, value in bound.arguments.items():
        parameter = parameters[key]
        check = functools.partial(checked, name, parameter)
        if parameter.kind is parameter.VAR_POSITIONAL:
            bound.arguments[key] = tuple(map(check, value))
        elif parameter.kind is parameter.VAR_KEYWORD:
            bound.arguments[key] = {keyword: check(item) for keyword, item in value.items()}
        else:
            bound.arguments[key] = check(value)
    return bound


def checked(function: str, parameter: Parameter, value: Any) -> Any:
    """An argument that fits the annotation, with files and directories in place of paths."""
    expected = parameter.annotation
    if expected is Any or value is parameter.default or isinstance(value, RunResult):
        return value
    value = hints.with_data_paths(value, expected)
    if hints.accepts(expected, value, hint_of):
        return value
    given, advice = hint_of(value), ""
    if hints.class_of(given) is list:
        first = value[0] if type(value) is list and value else None
        item = hints.item(given) if isinstance(value, Reference) else hint_of(first)
        if hints.is_assignable(item, expected):
            advice = f"; to call it for each item, write `{function}.map(items)`"
    elif hints.class_of(expected) is list and hints.is_assignable(given, hints.item(expected)):
        advice = "; pass a list, or use `batch=` in a map"
    shown = repr(value) if type(value) in (str, int, float, bool, list, tuple, dict) else ""
    found = hints.describe(given) + (f" {shown}" if 0 < len(shown) <= 40 else "")
    raise PipelineError(
        f"`{function}` expects {hints.describe(expected)} for `{parameter.name}`, but got"
        f" {found}{advice}"
    )


def argument_descriptions(docstring: str | None) -> dict[str, str]:
    """The entries of the section `Args:` in a docstring."""
    section = re.search(
        r"^( *)(?:Args|Arguments):\n((?:\1 +.*\n?)+)", docstring or "", re.MULTILINE
    )
    if section is None:
        return {}
    entries = re.findall(r"^( +)(\w+)(?: \(.*?\))?:(.*(?:\n\1 +.*)*)", section[2], re.MULTILINE)
    return {name: " ".join(text.split()) for _, name, text in entries}
