"""The parameters of a run, from the signature of its pipeline.

Dates, times and enums are text in the engine, so that a client without Python can set them. The
steps that receive them parse that text.
"""

from __future__ import annotations

import enum
import inspect
import os
import re
from collections.abc import Mapping
from datetime import date, datetime, timedelta
from inspect import Parameter
from typing import TYPE_CHECKING, Any, Literal, Optional, get_args, get_origin

from dagmar.authoring import hints
from dagmar.authoring.graph import Builder, Inputs
from dagmar.authoring.references import Expression, Reference, Variable, computed, node_of
from dagmar.authoring.run_results import RunResult
from dagmar.authoring.signatures import VARIADIC, argument_descriptions, bind
from dagmar.errors import PipelineError
from dagmar.files import Dir, File
from dagmar.runtime import values

if TYPE_CHECKING:
    from dagmar.authoring.pipelines import PipelineFunction

#: The engine's name for each type.
KINDS: dict[type | None, str] = {
    bool: "boolean",
    int: "integer",
    float: "number",
    str: "text",
    list: "list",
    dict: "object",
    File: "file",
    Dir: "dir",
}
_SCHEDULED_TIME = "scheduled_time"


def declare(
    builder: Builder, pipeline: PipelineFunction[..., Any], arguments: Mapping[str, Any]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """The declarations of a pipeline's parameters, and its encoded arguments."""
    declared = list(pipeline.signature.parameters.values())
    for parameter in declared:
        if parameter.kind in VARIADIC or not parameter.name.isascii() or parameter.name[0] == "_":
            raise PipelineError(
                f"`{pipeline.name}` cannot take `{str(parameter).partition(':')[0]}`: each"
                " parameter of a run needs a name of its own, in ASCII and without a leading `_`"
            )
    by_keyword = inspect.Signature([it.replace(kind=it.KEYWORD_ONLY) for it in declared])
    of_partition = partition_types(pipeline)
    _check_takes_range(pipeline, of_partition)
    own = {name: value for name, value in arguments.items() if name not in of_partition}
    given = bind(pipeline.name, by_keyword, (), own, partial=True).arguments
    descriptions = argument_descriptions(pipeline.__doc__)
    declarations = {}
    # The engine declares and validates these, and knows more spellings, such as `2026-12`.
    encoded = {name: values.to_text(arguments[name]) for name in of_partition if name in arguments}
    encoder = builder.encoder()
    parts = [given.get(it.name, it.default) for it in declared if _can_share(it)]
    with encoder.sharing(parts, "arguments"):
        for parameter in declared:
            name, known = parameter.name, {}
            if name in of_partition:
                _check_partition_argument(pipeline.name, parameter, of_partition[name])
                continue
            if parameter.default is not parameter.empty:
                known["default"] = hints.with_data_paths(parameter.default, parameter.annotation)
            if name in given:
                known["argument"] = given[name]
            keys, known = _encode_with_results(encoder, parameter, known)
            if builder.constants:
                raise PipelineError(
                    f"`dg.ref` must be the whole value of `{name}`, not a part of it"
                )
            if name in given:
                encoded[name] = known.pop("argument")
            description = {"description": descriptions[name]} if name in descriptions else {}
            declarations[name] = {**keys, **known, **description}
    return declarations, encoded


def references(builder: Builder, pipeline: PipelineFunction[..., Any]) -> dict[str, Reference]:
    """What the body of the top-level pipeline is called with."""
    declared, of_partition = pipeline.signature.parameters, partition_types(pipeline)
    builder.variables.taken.update(declared, of_partition)
    whole = Variable("arguments", builder.root)
    found = {}
    for name, parameter in declared.items():
        hint = parameter.annotation
        if hint is Any:
            hint = of_partition.get(name, Any)
        variable = Variable(name, builder.root, is_list=hints.class_of(hint) is list)
        if _can_share(parameter) and name not in of_partition:
            variable.whole = whole
        if isinstance(parameter.default, RunResult):
            # The other run may have stored a list as one pickle, over which no map can iterate.
            variable.is_list = False
        elif parameter.default is not parameter.empty:
            variable.default_type = type(parameter.default)
        cls = _parsed_class(hint)
        if cls is None:
            found[name] = Reference(variable, hint)
            continue
        text = Reference(variable, str)
        hint = Optional[hint] if parameter.default is None else hint
        if issubclass(cls, enum.Enum):
            found[name] = computed("member", text, cls, hint=hint)
        else:
            found[name] = computed(cls.__name__, text, hint=hint)
    return found


def _can_share(parameter: Parameter) -> bool:
    """Whether its value may have objects in common with that of another parameter.

    The signature decides, because a retry must build the same steps without the arguments.
    """
    hint = parameter.annotation
    if hint is Any:
        return type(parameter.default) not in (bool, int, float, str)
    options = hints.alternatives(hints.item(hint) if hints.class_of(hint) is list else hint)
    return not all(hints.is_immutable(it) or _parsed_class(it) for it in options)


def unparsed(value: object) -> object:
    """For a parameter that steps parse, its text. Any other value is returned as it is."""
    node = node_of(value)
    is_parsed = isinstance(node, Expression) and node.operation in values.PARSERS
    return node.operands[0] if isinstance(node, Expression) and is_parsed else value


def partition_types(pipeline: PipelineFunction[..., Any]) -> dict[str, type]:
    """The parameters with the period of the partition, its start and its end, and with its key."""
    partition = pipeline._options.get("partition")
    types: dict[str, type] = {}
    # The compiler reports a malformed one.
    for name, settings in partition.items() if isinstance(partition, Mapping) else ():
        if isinstance(settings, Mapping):
            if settings.get("max_per_run", 1) != 1:
                types[name] = str
            else:
                types[name] = datetime if _is_shorter_than_day(settings.get("every")) else date
            types[f"{name}_start"] = types[f"{name}_end"] = datetime
        else:
            types[name] = str
    return types


def _is_shorter_than_day(every: object) -> bool:
    if isinstance(every, timedelta):
        return every < timedelta(days=1)
    duration = re.fullmatch(r"(\d+)(ms|s|m|h)", str(every))
    if duration is None:
        return every == "hour"
    units_per_day = {"h": 24, "m": 1_440, "s": 86_400, "ms": 86_400_000}
    return int(duration[1]) < units_per_day[duration[2]]


def is_set_by_engine(pipeline: PipelineFunction[..., Any], name: str) -> bool:
    """Whether a run needs no value for this parameter, although it has no default."""
    triggers = pipeline._options.get("on")
    is_scheduled = isinstance(triggers, Mapping) and "schedule" in triggers
    # The period has a default, but the key does not.
    types = partition_types(pipeline)
    is_period = types.get(name) is datetime or types.get(f"{name}_start") is datetime
    return is_period or (is_scheduled and name == _SCHEDULED_TIME)


def _check_takes_range(pipeline: PipelineFunction[..., Any], types: dict[str, type]) -> None:
    """A pipeline that misses the end of its range would build one period, and have all done."""
    taken = pipeline.signature.parameters
    for name, kind in types.items():
        start, end = f"{name}_start", f"{name}_end"
        if kind is str and start in types and (name in taken or (start in taken) != (end in taken)):
            raise PipelineError(
                f"with `max_per_run`, a run of `{pipeline.name}` is for several periods; take both"
                f" `{start}` and `{end}`, and not `{name}`"
            )


def _check_partition_argument(pipeline: str, parameter: Parameter, expected: type) -> None:
    subject = f"`{parameter.name}` of `{pipeline}` comes from the partition"
    if parameter.default is not parameter.empty:
        raise PipelineError(f"{subject}, so its default has no effect; remove it")
    if parameter.annotation not in (Any, str, expected):
        allowed = "`str`" if expected is str else f"`datetime.{expected.__name__}` or `str`"
        raise PipelineError(
            f"{subject}, so it cannot be {hints.describe(parameter.annotation)}; annotate it as"
            f" {allowed}"
        )


def _parsed_class(hint: Any) -> type | None:
    """The class of a type, or of an optional one, whose values are text in the engine."""
    options = [option for option in hints.alternatives(hint) if option is not hints.NONE]
    cls = hints.class_of(options[0]) if len(options) == 1 else None
    # Combinations of flags have no names, and a base class has no members.
    if cls is not None and issubclass(cls, enum.Enum) and not issubclass(cls, enum.Flag):
        return cls if cls.__members__ else None
    return cls if cls in (date, datetime) else None


def _encode_with_results(
    encoder: Inputs, parameter: Parameter, known: dict[str, Any]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Like `_encode`, for values that may come from `dg.ref`. Their defaults must fit the type."""
    results = {key: value for key, value in known.items() if isinstance(value, RunResult)}
    constants = {key: value for key, value in known.items() if key not in results}
    for key, result in results.items():
        if result.has_default:
            constants[key] = hints.with_data_paths(result.default, parameter.annotation)

    keys, encoded = _encode(encoder, parameter, constants)
    for key, result in results.items():
        default = encoded.get(key)
        # Only a path that is the whole value is uploaded without a marker.
        if keys["type"] in ("file", "dir") and result.has_default:
            default = encoder.encode(constants[key], parameter.name)
        encoded[key] = result.encoded(default)
    return keys, encoded


def _encode(
    encoder: Inputs, parameter: Parameter, known: dict[str, Any]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """The keys that give a parameter its type, and its known values in encoded form."""
    hint = parameter.annotation
    cls, parsed = hints.class_of(hint), _parsed_class(hint)
    if cls in (File, Dir) and all(type(value) is cls for value in known.values()):
        return {"type": KINDS[cls]}, {key: os.fspath(value) for key, value in known.items()}
    encoded: dict[str, Any] = {}
    for key, value in known.items():
        if cls is list and value is not None:
            # The elements of an array would each be pickled.
            items = value.tolist() if getattr(value, "ndim", None) == 1 else value
            encoded[key] = encoder.encode_items(items, parameter.name)
        elif type(value) is parsed:
            encoded[key] = values.to_text(value)
        else:
            encoded[key] = encoder.encode(value, parameter.name)
    keys: dict[str, Any] = {}
    if cls is not None and cls is parsed:
        is_enum = issubclass(cls, enum.Enum)
        members: Any = cls
        keys = {"choices": [*map(values.to_text, members)]} if is_enum else {"type": cls.__name__}
        cls = str
    elif get_origin(hint) is Literal and {*map(type, get_args(hint))} in ({str}, {int}):
        keys, cls = {"choices": [*get_args(hint)]}, type(get_args(hint)[0])
    elif hint is Any and type(parameter.default) in (bool, int, float, str):
        cls = type(parameter.default)
    # For the engine, `None` and `float("inf")` are not numbers.
    classes = (int, float) if cls is float else (cls,)
    fits = all(type(value) in classes for value in encoded.values())
    return {"type": KINDS.get(cls, "any"), **keys} if fits else {"type": "any"}, encoded
