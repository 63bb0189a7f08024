"""`.map`: one call for each item, as a map step."""

from __future__ import annotations

import builtins
import inspect
import itertools
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypedDict, Union, cast

from dagmar.authoring import hints, steps, streams
from dagmar.authoring.context import BUILDER, one_call
from dagmar.authoring.graph import (
    Builder,
    Step,
    check_positions,
    constant_options,
    has_references,
    step_of,
)
from dagmar.authoring.options import MapOptions, option_names, suggestion
from dagmar.authoring.pipelines import PipelineFunction
from dagmar.authoring.references import (
    Completion,
    Expression,
    FutureLike,
    Reference,
    Variable,
    computed,
    hint_of,
    label,
    node_of,
)
from dagmar.authoring.signatures import checked, signature_of
from dagmar.authoring.tasks import Arguments, Decorated, TaskFunction
from dagmar.errors import PipelineError
from dagmar.files import Dir
from dagmar.runtime import attempt
from dagmar.runtime.objects import shared_by
from dagmar.runtime.values import OPERATIONS, Link

_ALL_FILES = "**"


@dataclass(frozen=True, eq=False)
class Combinations:
    """The items of a map that set several arguments."""

    columns: dict[str, Any]
    is_grid: bool

    def rows(self) -> list[dict[str, Any]]:
        columns = {name: OPERATIONS["items"](column) for name, column in self.columns.items()}
        if not self.is_grid:
            return list(OPERATIONS["zip"](columns))
        return [dict(builtins.zip(columns, row)) for row in itertools.product(*columns.values())]


def grid(**arguments: Iterable[Any] | Dir) -> Combinations:
    """Every combination of these arguments, for `.map`. The first one varies slowest."""
    return _combinations("grid", arguments)


def zip(**arguments: Iterable[Any] | Dir) -> Combinations:
    """The first items of these arguments, then the second ones and so on, for `.map`."""
    combinations = _combinations("zip", arguments)
    check_positions("dg.zip", list(combinations.columns.values()))
    return combinations


def _combinations(form: str, arguments: dict[str, Any]) -> Combinations:
    if not arguments:
        raise PipelineError(f"`dg.{form}` needs arguments, as in `dg.{form}(rate=rates)`")
    columns = {name: _collection(column) for name, column in arguments.items()}
    return Combinations(columns, is_grid=form == "grid")


class FailedItem(TypedDict):
    index: int
    #: Files are given by their names.
    item: Any


class _Results(list[Any]):
    """The results of a map that ran as a loop and allowed failures."""

    failures: list[FailedItem]


@one_call
def failures(results: Sequence[Any]) -> list[FailedItem]:
    """The items that failed in a map with `allow_failures`, each with its `index` and `item`."""
    if isinstance(results, _Results):
        return results.failures
    step = step_of(results)
    if step is None or step.failures is None:
        raise PipelineError("`dg.failures` takes the result of `.map(..., allow_failures=True)`")
    return cast("list[FailedItem]", step.failures)


@dataclass
class _Call:
    """The call that a map makes for each item."""

    target: Any
    name: str
    fixed: dict[str, Any]
    options: dict[str, Any]
    parameters: Mapping[str, inspect.Parameter]
    #: The parameter that receives the item; None if the item sets arguments by name.
    parameter: inspect.Parameter | None
    is_positional: bool
    #: The result of which both the items and some of the `fixed` arguments are parts.
    common_result: Variable | None = None

    def arguments(self, item: Any) -> Arguments:
        if self.parameter is None:
            return (), {**self.fixed, **item}
        if self.is_positional:
            return (item,), self.fixed
        return (), {**self.fixed, self.parameter.name: item}


@one_call
def apply(target: Any, positional: Sequence[Any], keywords: dict[str, Any]) -> Any:
    name = target.name if isinstance(target, Decorated) else type(target).__name__
    if not positional and not callable(target):
        raise PipelineError('construct a class task before you map it: `Embed("model").map(items)`')
    if len(positional) != 1:
        raise PipelineError(
            f"`{name}.map` takes one list of items, and the same keywords for all of them:"
            f" `{name}.map(items, other=value)`. To iterate over arguments by name, write"
            f" `{name}.map(dg.zip(a=first, b=second))`, or `dg.grid` for all combinations"
        )
    items = positional[0] if isinstance(positional[0], Combinations) else _collection(positional[0])
    call = _plan_call(target, name, items, keywords)
    if builder := BUILDER.get():
        return _add_map(builder, call, items)
    if attempt.is_function:
        raise PipelineError(
            f"`{name}.map` cannot add steps from inside a task. To run the items in parallel, give"
            f" the calling function `@dg.dynamic`, and write `{name}.map(items).result()`. To run"
            f" them in this process, write `[{name}(item) for item in items]`"
        )
    return _loop(call, items)


def _collection(items: Any) -> Any:
    """A reference, a directory or a list."""
    is_known = isinstance(items, (FutureLike, Dir))
    if not hints.is_iterable(hint_of(items)) or not (is_known or isinstance(items, Iterable)):
        raise PipelineError(
            f"a map needs a list or a directory, but `{label(items)}` is"
            f" {hints.describe(hint_of(items))}; pass it as a keyword to give it to every item"
        )
    if is_known:
        return items
    # The order of a set can differ from one process to the next.
    return sorted(items, key=repr) if isinstance(items, (set, frozenset)) else list(items)


def _plan_call(target: Any, name: str, items: Any, keywords: dict[str, Any]) -> _Call:
    known = option_names(MapOptions)
    given = {key: value for key, value in keywords.items() if key in known}
    options = {key: value for key, value in given.items() if value is not None or key == "fill"}
    fixed = {key: value for key, value in keywords.items() if key not in known}
    if isinstance(target, TaskFunction):
        signature, (bound, bound_names) = steps.call_signature(target), target._bound
    else:
        function = target.function if isinstance(target, PipelineFunction) else target
        signature, bound, bound_names = signature_of(function), (), {}
    parameters = list(signature.parameters.values())
    names = [it.name for it in parameters]
    columns = items.columns if isinstance(items, Combinations) and "batch" not in options else {}
    if not any(it.kind is it.VAR_KEYWORD for it in parameters):
        for key in fixed.keys() - names:
            advice = suggestion(key, [*names, *known])
            raise PipelineError(f"`{name}.map` has no argument or option `{key}`{advice}")
    for key in fixed.keys() & columns:
        raise PipelineError(f"`{name}.map` got `{key}` both from its items and as a keyword")
    remaining = [
        it for i, it in enumerate(parameters) if i >= len(bound) or it.kind is it.VAR_POSITIONAL
    ]
    free = [it for it in remaining if it.name not in {*fixed, *bound_names, *columns}]
    parameter = None
    if not columns:
        if not free or free[0].kind is free[0].VAR_KEYWORD:
            raise PipelineError(f"`{name}` has no argument left for the items of the map")
        parameter = free.pop(0)
    for key in options.keys() & {it.name for it in free}:
        raise PipelineError(
            f"`{key}` is both an argument of `{name}` and an option of `.map`; to set the argument,"
            f" write `dg.task(functools.partial({name}, {key}=...)).map(items)`, or rename it"
        )
    if "fill" in given and "allow_failures" not in given:
        raise PipelineError(
            "`fill` stands for the results of failed items, so it needs `allow_failures`:"
            f" `{name}.map(items, allow_failures=True, fill=None)`"
        )
    is_first = parameter is not None and parameter is remaining[0]
    is_positional = is_first and remaining[0].kind is not inspect.Parameter.KEYWORD_ONLY
    return _Call(target, name, fixed, options, signature.parameters, parameter, is_positional)


def _batches(items: list[Any], size: int | None) -> list[Any]:
    return [items[start : start + size] for start in range(0, len(items), size)] if size else items


def _loop(call: _Call, source: Any) -> list[Any]:
    items = source.rows() if isinstance(source, Combinations) else OPERATIONS["items"](source)
    allowed = call.options.get("allow_failures", 0)
    results = _Results()
    results.failures = []
    for index, item in enumerate(_batches(items, call.options.get("batch"))):
        args, kwargs = call.arguments(item)
        try:
            results.append(call.target(*args, **kwargs))
        except Exception:
            if allowed is not True and allowed != "all" and len(results.failures) >= allowed:
                raise
            results.failures.append({"index": index, "item": item})
            if "fill" in call.options:
                results.append(call.options["fill"])
    return results if "allow_failures" in call.options else list(results)


def _add_map(builder: Builder, call: _Call, items: Any) -> Reference:
    options = constant_options({key: it for key, it in call.options.items() if key != "fill"})
    allowed = options.pop("allow_failures", False)
    sources = _Sources(builder, call)
    columns, item_hints = _columns(call, items)
    # An inline run executes one step at a time, so a producer could not wait for its consumers.
    is_stream = options.pop("stream", False) and builder.functions is None
    stream = _stream_source(builder, call, items) if is_stream else None
    if stream is not None:
        columns = dict.fromkeys(columns, stream.items)
    is_grid = isinstance(items, Combinations) and items.is_grid
    if isinstance(items, Combinations) and not is_grid:
        columns = {"item": _zipped(columns)}
    if stream is None and not all(map(hints.is_immutable, item_hints.values())):
        columns = sources.connect(columns)
    stored = {name: sources.store(column, inline=is_grid) for name, column in columns.items()}
    step = builder.add_step(call.name, {"type": "map", **options, **sources.keys()})
    step.keys.update(builder.key_entry(getattr(call.target, "_options", {})))
    with builder.nested(step) as branch:
        args, kwargs = call.arguments(_bind_items(builder, step, call, items, stored, item_hints))
        if type(call.target) is TaskFunction:
            arguments = call.target._arguments(args, kwargs)
            result = steps.add_call(builder, call.target, arguments, is_item=True)
        else:
            result = call.target(*args, **kwargs)
        output = _collected(builder, call.name, result)
    step.keys["branch"] = branch.document()
    if stream is not None:
        stream.connect(builder, step)
    results = Reference(Completion([step]), hints.NONE)
    if output is not None:
        variable = Variable(output, step.scope, step, is_list=True)
        results = Reference(variable, hints.list_of(hint_of(result)))
        _record_positions(step, items, drops=bool(allowed) and "fill" not in call.options)
    if allowed is not False:
        name = builder.variable_name(f"{step.name}_failures")
        step.keys.update(allow_failures="all" if allowed is True else allowed, failures_as=name)
        failed = Reference(Variable(name, step.scope, step), hints.list_of(FailedItem))
        names = dict(builtins.zip(step.keys.get("matrix", ()), columns))
        # A key of the matrix has another name if it would have hidden a parameter.
        is_renamed = list(names) != list(names.values())
        step.failures = (
            computed("rename", failed, names, hint=failed._hint) if is_renamed else failed
        )
        if output is not None and "fill" in call.options:
            fill = call.options["fill"]
            hint = hints.list_of(Union[hint_of(result), hint_of(fill)])
            return computed("fill", results, computed("failed_indices", failed), fill, hint=hint)
    return results


def _stream_source(builder: Builder, call: _Call, items: Any) -> streams.Source | None:
    if not isinstance(items, Combinations):
        return streams.source_of(builder, call.name, items)
    if has_references(builder, items.columns):
        raise PipelineError(
            f"`{call.name}.map` cannot stream `dg.grid` or `dg.zip`, which need their whole lists;"
            " let one generator yield the combinations, or remove `stream=True`"
        )
    return None


def _record_positions(step: Step, items: Any, *, drops: bool) -> None:
    """Notes to which lists the results of a map correspond, also through earlier maps."""
    if isinstance(items, Combinations) and items.is_grid:
        return
    lists = step.shortened_from if drops else step.aligned_with
    for column in items.columns.values() if isinstance(items, Combinations) else [items]:
        is_empty = isinstance(column, list) and not column
        if not is_empty and hints.class_of(hint_of(column)) is not Dir:
            lists.append(column)
        if (source := step_of(column)) and column is not source.failures:
            lists += source.aligned_with
            step.shortened_from += source.shortened_from


def _columns(call: _Call, items: Any) -> tuple[dict[str, Any], dict[str, Any]]:
    """The collections of a map and the types of their items, by argument. Checks constant items."""
    is_batched = "batch" in call.options
    if isinstance(items, Combinations):
        columns, parameters = dict(items.columns), {} if is_batched else call.parameters
    else:
        assert call.parameter is not None
        expected = call.parameter.annotation
        parameter = call.parameter.replace(
            annotation=hints.item(expected) if is_batched else expected
        )
        columns, parameters = {parameter.name: items}, {parameter.name: parameter}
    item_hints = {name: hints.item(hint_of(column)) for name, column in columns.items()}
    for name, column in columns.items():
        if isinstance(column, list) and name in parameters:
            columns[name] = [checked(call.name, parameters[name], item) for item in column]
            item_hints[name] = parameters[name].annotation
    return columns, item_hints


def _zipped(columns: dict[str, Any]) -> Any:
    if not all(isinstance(column, list) for column in columns.values()):
        return computed("zip", {name: computed("items", it) for name, it in columns.items()})
    try:
        return OPERATIONS["zip"](columns)
    except ValueError as error:
        raise PipelineError(str(error)) from None


def _bind_items(
    builder: Builder,
    step: Step,
    call: _Call,
    items: Any,
    stored: Mapping[str, Variable | list[Any]],
    item_hints: Mapping[str, Any],
) -> Any:
    """Writes the source of a map into its keys, and returns what stands for an item."""
    sources: dict[str, Any] = {
        name: f"${step.use(it)}" if isinstance(it, Variable) else it for name, it in stored.items()
    }
    is_combination, is_batched = isinstance(items, Combinations), "batch" in call.options
    if is_combination and items.is_grid and not is_batched:
        variables = {name: builder.item(name, call.common_result) for name in sources}
        step.keys["matrix"] = {variables[name].name: sources[name] for name in sources}
        return {name: Reference(variables[name], item_hints[name]) for name in sources}
    if is_combination and items.is_grid:
        name, step.keys["matrix"] = "batch", sources
    else:
        [(name, source)] = sources.items()
        step.keys["iterate_on"] = source.removeprefix("$")
    variable = builder.item(name, call.common_result)
    step.keys["iterate_as"] = variable.name
    if is_batched:
        return Reference(variable, hints.list_of(dict if is_combination else item_hints[name]))
    if is_combination:
        row = Reference(variable)
        return {key: computed("getitem", row, key, hint=hint) for key, hint in item_hints.items()}
    return Reference(variable, item_hints[name])


def _collected(builder: Builder, name: str, result: Any) -> str | None:
    """The variable that has the result of each item; None if the items have no result."""
    node = node_of(result)
    if isinstance(node, Completion):
        return None
    is_output = isinstance(node, Variable) and node.scope is builder.scope
    if isinstance(node, Variable) and is_output and node.step and not node.step.is_skippable:
        if node.is_on_demand:
            node.step.returns = [{"name": node.name}]
        return node.name
    return builder.export(result, builder.variable_name(name)).name


def _can_declare_list(items: Reference) -> bool:
    step, node = step_of(items), node_of(items)
    # Items that are stored one by one would lose their connection to the other parts of a result.
    is_part = isinstance(node, Variable) and node.whole is not None
    if is_part and not hints.is_immutable(hints.item(items._hint)):
        return False
    return hints.class_of(items._hint) is list and step is not None and not step.is_sent


def _is_connected_list(node: object) -> bool:
    """Whether it is a parameter of the run whose items were stored together with the others."""
    return isinstance(node, Variable) and node.is_list and not node.step and node.whole is not None


def _may_share(items: object, argument: object) -> bool:
    if hints.is_immutable(hint_of(argument)):
        return False
    if _results_in(items) & _results_in(argument):
        return True
    return not isinstance(argument, Reference) and bool(shared_by([items, argument], Link))


def _results_in(value: object) -> set[Variable]:
    """The results from which a value is taken, except outputs that are stored item by item."""
    node = node_of(value)
    if isinstance(node, Variable):
        return set() if node.is_list and not _is_connected_list(node) else {node.whole or node}
    parts = node.operands if isinstance(node, Expression) else value
    parts = list(parts.values()) if isinstance(parts, dict) else parts
    return set().union(*map(_results_in, parts)) if isinstance(parts, (list, tuple)) else set()


class _Sources:
    """Turns the collections of a map into lists and directories that the engine can iterate."""

    def __init__(self, builder: Builder, call: _Call) -> None:
        self._builder, self._call = builder, call
        #: A map has one pattern for all of its directories.
        self._pattern: str | None = None

    def keys(self) -> dict[str, str]:
        return {} if self._pattern in (None, _ALL_FILES) else {"glob": str(self._pattern)}

    def connect(self, columns: dict[str, Any]) -> dict[str, Any]:
        """Stores together the columns and the fixed arguments that may share objects.

        Replaces those arguments, and returns the new columns.
        """
        call = self._call
        nodes: list[Any] = [node_of(column) for column in columns.values()]
        if all(map(_is_connected_list, nodes)):
            call.common_result = nodes[0].whole
            return columns

        names = [name for name, value in call.fixed.items() if _may_share(columns, value)]
        pairs = itertools.combinations(columns.values(), 2)
        if not names and not any(_may_share(first, second) for first, second in pairs):
            return columns

        parts = [it if isinstance(it, list) else computed("items", it) for it in columns.values()]
        parts += [call.fixed[name] for name in names]
        stored = self._builder.evaluate_together(parts, f"{call.name}_items", self._environment())
        for node in map(node_of, stored[: len(columns)]):
            assert isinstance(node, Variable)
            node.declare_list()
            call.common_result = node.whole
        call.fixed.update(builtins.zip(names, stored[len(columns) :]))
        return dict(builtins.zip(columns, stored))

    def store(self, items: Any, *, inline: bool) -> Variable | list[Any]:
        """With `inline`, the result may be the encoded items themselves."""
        builder, node = self._builder, node_of(items)
        if isinstance(items, list) and not has_references(builder, items):
            encoded = builder.encoder().encode_items(items, "items")
            if constant := builder.constant(encoded, always=not inline):
                return Variable(constant, builder.root)
            if inline:
                entry: list[Any] = builder.encoder().entry_for_constant("items", encoded)
                return entry
        if isinstance(node, Variable) and node.declaration and _can_declare_list(items):
            # Only now: as one value, a long list is much smaller and faster.
            node.declare_list()
        if isinstance(node, Variable) and node.is_list:
            return node
        directory, pattern = self._files(items)
        if directory is not None and self._pattern in (None, pattern):
            self._pattern = pattern
            return directory
        # The arguments of an awaited call are shown as its label, so a list stays as it is.
        if not (builder.is_dynamic and isinstance(items, list)):
            items = computed("items", items)
        listed = builder.evaluate(items, f"{self._call.name}_items", like=self._environment())
        listed.declare_list()
        return listed

    def _environment(self) -> dict[str, Any]:
        return {key: value for key, value in self._call.target._options.items() if key != "after"}

    def _files(self, items: Any) -> tuple[Variable | None, str]:
        """The directory and the pattern, if the engine can list these items by itself."""
        node, pattern = node_of(items), _ALL_FILES
        if isinstance(node, Expression) and node.operation == "glob":
            items, pattern = node.operands
            node = node_of(items)
        while isinstance(node, Expression) and node.operation == "truediv" and type(pattern) is str:
            items, name = node.operands
            if type(name) is not str or not name.replace("/", "").replace("-", "_").isidentifier():
                return None, ""
            node, pattern = node_of(items), f"{name.strip('/')}/{pattern}"
        if isinstance(items, Dir):
            encoded = self._builder.encoder().encode(items, "items")
            constant = self._builder.constant(encoded)
            node = Variable(constant, self._builder.root) if constant else None
        is_directory = hints.class_of(hint_of(items)) is Dir and type(pattern) is str
        return (node, pattern) if is_directory and isinstance(node, Variable) else (None, "")
