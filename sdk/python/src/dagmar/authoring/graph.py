"""The graph that the body of a pipeline builds, and its translation to a document."""

from __future__ import annotations

import json
import os
import re
from _thread import allocate_lock
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

from dagmar.authoring import hints, locations, project, reference_checks, try_blocks
from dagmar.authoring.context import BUILDER
from dagmar.authoring.options import merge, plain
from dagmar.authoring.references import (
    AS_TEXT,
    REPR_PREFIX,
    Completion,
    Expression,
    Node,
    Reference,
    ReferenceEncoder,
    Variable,
    computed,
    hint_of,
    label,
    node_of,
)
from dagmar.errors import PipelineError
from dagmar.runtime import calls, data, values

EVALUATE_COMMAND = f"{calls.__name__}:{calls.evaluate.__name__}"

#: The options that decide whether a step can load a value.
_ENVIRONMENT_OPTIONS = (
    "python",
    "container",
    "registry_credentials",
    "env",
    "pass_env",
    "working_dir",
    "requires",
    "cache",
)

#: A constant is moved to a parameter if its JSON is longer, or matches `_NOT_INLINE`.
_INLINE_CHARS_MAX = 4096
#: Markers need an upload, and the compiler warns about text that looks like a parameter.
_NOT_INLINE = re.compile(rf'"{values.PATH_KEY}"|"{values.PICKLE_KEY}"|."\$|\$\{{')

#: Leaves room for suffixes within the engine's limit of 255 bytes.
_NAME_CHARS_MAX = 60


class Names:
    """Hands out `fit`, `fit_2`, `fit_3` and so on."""

    def __init__(self, taken: Iterable[str] = ()) -> None:
        self.taken = set(taken)
        self._counts: dict[str, int] = {}
        #: The threads of a dynamic function share its names.
        self._lock = allocate_lock()

    def new(self, base: str) -> str:
        name = base
        with self._lock:
            while name in self.taken:
                self._counts[base] = self._counts.get(base, 1) + 1
                name = f"{base}_{self._counts[base]}"
            self.taken.add(name)
        return name


@dataclass(eq=False)
class Step:
    name: str
    scope: Scope
    keys: dict[str, Any] = field(default_factory=dict)
    #: By name.
    needs: dict[str, Step] = field(default_factory=dict)
    #: The terms of its `when`.
    conditions: list[str] = field(default_factory=list)
    returns: list[dict[str, str]] = field(default_factory=list)
    #: Whether a condition can skip it while its scope runs.
    is_skippable: bool = False
    has_dependents: bool = False
    is_finalizer: bool = False
    #: Whether it may fail or not run in a successful pipeline, because a later step stands for it.
    is_covered: bool = False
    #: Of a map that allows failures.
    failures: Reference | None = None
    #: Of a map: the collections whose items have the positions of its results.
    aligned_with: list[Any] = field(default_factory=list)
    #: Of a map: the collections with which they would be aligned if no item failed.
    shortened_from: list[Any] = field(default_factory=list)

    # A dynamic function that waits sends its steps to the engine separately, and needs these.

    #: Its name without the number that makes it unique.
    base_name: str = ""
    #: The step in `needs` behind each variable that it uses.
    producers: dict[str, Step] = field(default_factory=dict)
    #: It is skipped unless these conditions are true and these steps have run.
    guards: list[Variable | bool | Step] = field(default_factory=list)
    #: The output that it declares only if something uses it.
    optional_output: str | None = None
    #: The steps that form one call with it, including itself. They share this set.
    group: set[Step] = field(default_factory=set)
    #: Whether it has become a part of a call, so that it can no longer be changed.
    is_sent: bool = False
    #: Whether the function added it while an exception was on its way out.
    is_unwinding: bool = False

    def only_if(self, condition: str) -> None:
        if condition not in self.conditions:
            self.conditions.append(condition)
        self.is_skippable = True

    def wait_for(self, other: Step) -> None:
        self.needs[other.name] = other
        self.is_skippable |= other.is_skippable
        other.has_dependents = True

    def use(self, variable: Variable) -> str:
        """Makes a variable available to this step, and returns its name."""
        self.depend_on(variable.scope, variable.step, variable.name)
        if variable.is_on_demand and variable.step is not None:
            variable.step.returns = [{"name": variable.name}]
        return variable.name

    def depend_on(self, scope: Scope, producer: Step | None, variable: str = "") -> None:
        """Edges stay within a scope, so an enclosing step may have to wait instead of this one."""
        step = self
        while step.scope is not scope:
            if step.scope.owner is None:
                raise PipelineError(
                    f"`{producer.name if producer else variable}` is used outside of the pipeline,"
                    " map, branch or block that it belongs to; use what that returns instead"
                )
            if step.scope.owner.is_finalizer and producer and variable:
                step.only_if(f'"{variable}" in params')
            step = step.scope.owner
        if producer is not None:
            step.wait_for(producer)
            if variable:
                step.producers[variable] = producer

    def document(self) -> dict[str, Any]:
        optional = {
            "returns": [it if len(it) > 1 else it["name"] for it in self.returns],
            "when": " && ".join(self.conditions),
            "needs": [] if self.is_finalizer else list(self.needs),
        }
        return {**self.keys, **{key: value for key, value in optional.items() if value}}


@dataclass(eq=False)
class Scope:
    """The steps under one `steps` key."""

    #: The step that waits for everything that these steps use from outside.
    owner: Step | None = None
    steps: list[Step] = field(default_factory=list)
    names: Names = field(default_factory=lambda: Names(["success", "fail"]))
    #: The names of the items of this map and of those around it.
    items: set[str] = field(default_factory=set)
    #: The conditions of the `when` blocks that are open.
    conditions: list[Variable | bool] = field(default_factory=list)
    #: The `after` of the nested pipelines that are being built.
    after: list[object] = field(default_factory=list)

    def document(self) -> dict[str, Any]:
        steps = {step.name: step.document() for step in self.steps}
        return {"steps": steps or {"nothing": {"type": "stub"}}}


class Builder:
    """Collects the steps of one document."""

    def __init__(
        self,
        directory: str,
        search_path: Sequence[str],
        *,
        functions: dict[str, Callable[..., Any]] | None = None,
        prefix: str = "",
    ) -> None:
        #: For large pickles.
        self.directory = directory
        self.search_path = search_path
        #: The functions of an inline run by their commands; None for any other run.
        self.functions = functions
        #: Starts the variables of a generated section, which end up in the scope around it.
        self.prefix = prefix
        self.root = self.scope = Scope()
        self.variables = Names()
        #: The options of the enclosing pipelines.
        self.defaults: dict[str, Any] = {}
        #: The encoded values of the hidden parameters, by name.
        self.constants: dict[str, Any] = {}
        #: What `steps.describe` has found out about each function.
        self.callees: dict[object, Any] = {}
        #: The outermost function that adds steps.
        self.body: Callable[..., Any] | None = None
        #: The `SettingsCheck`, which `steps` creates for the first task that needs it.
        self.settings: Any = None
        #: Whether the body, which is that of a dynamic function, has waited for a step.
        self.has_waited = False
        #: A handler around a step for which nothing has waited. It is reported when the body has
        #: ended, since it would catch an error that the call raises.
        self.ignored_handler: try_blocks.Handler | None = None
        self._items: set[str] = set()

    @property
    def is_dynamic(self) -> bool:
        return bool(self.prefix)

    def activate(self) -> AbstractContextManager[None]:
        return BUILDER.using(self)

    def trace(self, body: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Calls a function that adds steps. `tracebacks` looks for this frame."""
        reference_checks.check(body, args, kwargs)
        if self.body is None:
            self.body = body
        return body(*args, **kwargs)

    def document(self) -> dict[str, Any]:
        return {**locations.with_search_path({}, self.search_path), **self.root.document()}

    # The builder of a dynamic function overrides these methods (see `dagmar.awaiting`).

    def call(self) -> AbstractContextManager[None]:
        """Surrounds the addition of the steps for one call of a task, a map or a pipeline."""
        return nullcontext()

    def inputs(self, step: Step) -> Inputs:
        return Inputs(self, step)

    def check_imported_task(self, task: Any) -> None:
        """Is called for each call of a task that its step will import."""

    def check_handlers(self) -> None:
        """Is called when the body has ended."""
        if self.ignored_handler is not None:
            raise PipelineError(self.ignored_handler.problem)

    def key_entry(self, options: Mapping[str, Any]) -> dict[str, Any]:
        """The entry of a step for the option `key`. In a pipeline, its name identifies a step."""
        return {}

    def pipeline_result(self, result: Any, steps: list[Step]) -> Any:
        """What the call of a nested pipeline returns."""
        return result

    def future_of(self, reference: Reference) -> Any:
        raise PipelineError(
            f"cannot wait for `{label(reference)}`, because a pipeline is built before any step"
            " runs; move this code into a function with `@dg.dynamic`, and call that here"
        )

    # Steps and scopes

    def add_step(self, name: str, keys: Mapping[str, Any], after: object = None) -> Step:
        """Adds a step, under the conditions of the blocks around it."""
        step = self.add_bare_step(name, keys)
        step.guards += self.scope.conditions
        for condition in self.scope.conditions:
            if isinstance(condition, Variable):
                step.only_if(f'params["{step.use(condition)}"]')
            elif not condition:
                step.only_if("false")
        for awaited in (*self.scope.after, after):
            self._wait(step, awaited)
        return step

    def add_bare_step(self, name: str, keys: Mapping[str, Any]) -> Step:
        if self.ignored_handler is None or not self.ignored_handler.is_in_pipeline:
            self.ignored_handler = try_blocks.around_call() or self.ignored_handler
        base_name = _step_name(name)
        name = self.scope.names.new(base_name)
        # The compiler expects the location to be the first entry of a mapping.
        step = Step(name, self.scope, {locations.LOCATION_KEY: locations.calling_line(), **keys})
        step.base_name = base_name
        self.scope.steps.append(step)
        return step

    def _wait(self, step: Step, awaited: object) -> None:
        if isinstance(awaited, (list, tuple)):
            for item in awaited:
                self._wait(step, item)
        elif callable(awaited) and not isinstance(awaited, Reference):
            raise PipelineError("`after` takes the result of a call, such as `after=setup()`")
        elif isinstance(awaited, str):
            raise PipelineError(f"`after` takes the result of a call, not the name {awaited!r}")
        elif isinstance(node := node_of(awaited), Variable) and node.is_on_demand:
            step.depend_on(node.scope, node.step)
        elif awaited is not None:
            Inputs(self, step).encode(awaited, "after")

    def nested(self, owner: Step) -> AbstractContextManager[Scope]:
        """A new scope for the steps inside of `owner`."""
        return self.entered(Scope(owner, items=set(self.scope.items)))

    @contextmanager
    def entered(self, scope: Scope) -> Iterator[Scope]:
        outer, self.scope = self.scope, scope
        try:
            yield scope
        finally:
            self.scope = outer

    def task_keys(self, options: Mapping[str, Any]) -> dict[str, Any]:
        """The keys of a task with these options and the defaults of its pipelines."""
        merged = merge(self.defaults, options)
        merged.pop("key", None)
        keys = {**constant_options(merged), **self.key_entry(options)}
        return locations.with_search_path(keys, self.search_path) if "working_dir" in keys else keys

    # Variables

    def variable_name(self, base: str) -> str:
        return self.variables.new(self.prefix + identifier(base))

    def item(self, base: str, whole: Variable | None = None) -> Variable:
        """A variable for the items of the current map. Separate maps can use the same name."""
        name = identifier(base)
        if name not in self._items or name in self.scope.items:
            name = self.variables.new(name)
        self._items.add(name)
        self.scope.items.add(name)
        return Variable(name, self.scope, whole=whole)

    def declare_output(self, step: Step, name: str) -> Variable:
        step.returns.append({"name": name})
        return Variable(name, step.scope, step, step.returns[-1])

    def is_unused(self, node: Node | None) -> bool:
        """Whether a node is the output of a function, and can still be declared differently."""
        if not isinstance(node, Variable) or node.step is None or node.declaration is None:
            return False
        return node.scope is self.scope and not (node.step.has_dependents or node.step.is_sent)

    def split(self, whole: Node, parts: Sequence[Any]) -> Node:
        """Replaces the only output of a function with one for each element of the tuple."""
        assert isinstance(whole, Variable)
        assert whole.step is not None
        if len(whole.step.returns) > 1:
            return whole
        whole.step.returns.clear()
        names = [self.variables.new(f"{whole.name}__{index}") for index in range(len(parts))]
        outputs = [self.declare_output(whole.step, name) for name in names]
        for output in outputs:
            output.whole = whole
        return Expression("tuple", tuple(map(Reference, outputs, parts)))

    def encoder(self) -> Inputs:
        """For constants, which belong to no step."""
        return self.inputs(Step("", self.scope))

    def constant(self, encoded: Any, *, always: bool = False) -> str | None:
        """The hidden parameter for a constant that should not be written into a step."""
        text = json.dumps(encoded)
        if REPR_PREFIX in text:
            raise PipelineError(f"a reference was turned into text with `str` or `%`; {AS_TEXT}")
        # A generated section has no parameters, and its worker stores what its markers name.
        if self.prefix or not (always or len(text) > _INLINE_CHARS_MAX or _NOT_INLINE.search(text)):
            return None
        from hashlib import sha256

        name = f"_constant_{sha256(text.encode()).hexdigest()[:12]}"
        self.constants[name] = encoded
        return name

    # Values that the engine itself needs

    def evaluate(
        self, value: object, name: str, *, output: str = "", like: Mapping[str, Any] | None = None
    ) -> Variable:
        """Adds a step that stores a value under a name of its own.

        It runs in the environment of the options `like`, or else of a step that it depends on.
        """
        step = self.add_step(name, self.key_entry(like or {}))
        arguments = self.inputs(step).call_arguments({"value": value})
        producers = [other.keys for other in step.needs.values() if "command_type" in other.keys]
        keys = producers[0] if like is None and producers else self.task_keys(like or {})
        step.keys.update(python_keys(EVALUATE_COMMAND))
        step.keys.update({key: keys[key] for key in _ENVIRONMENT_OPTIONS if key in keys})
        step.keys["with"] = arguments
        if self.functions is not None:
            self.functions[EVALUATE_COMMAND] = calls.evaluate
        return self.declare_output(step, output or self.variable_name(name))

    def evaluate_together(
        self, parts: list[Any], name: str, like: Mapping[str, Any]
    ) -> list[Reference]:
        """Like `evaluate`, for values that must stay connected as the parts of one result."""
        if len(parts) == 1:
            return [Reference(self.evaluate(parts[0], name, like=like))]
        whole = self.evaluate(parts, name, like=like)
        assert whole.step is not None
        # It loads as much as the step that takes the parts, which may need a GPU for that.
        if resources := self.task_keys(like).get("resources"):
            whole.step.keys["resources"] = resources
        split = self.split(whole, list(map(hint_of, parts)))
        assert isinstance(split, Expression)
        return list(split.operands)

    def boolean(self, value: Reference, name: str) -> Variable:
        """The truth of a value. Even a task that is annotated `bool` may return NumPy's."""
        node = node_of(value)
        is_input = isinstance(node, Variable) and node.scope is self.root and node.step is None
        if isinstance(node, Variable) and is_input and hints.class_of(value._hint) is bool:
            return node
        return self.evaluate(computed("truth", value), name)

    def export(self, value: object, name: str, *, none_if_skipped: bool = True) -> Variable:
        """Makes a value the output `name` of the current scope."""
        node = node_of(value)
        if isinstance(node, Variable) and self.is_unused(node):
            assert node.step is not None
            assert node.declaration is not None
            node.name = node.declaration["name"] = name
        else:
            node = self.evaluate(value, "result", output=name)
        if none_if_skipped and node.step is not None and node.step.is_skippable:
            default = self.evaluate(None, "default", output=name)
            node.step.use(default)
        return node


class Inputs(ReferenceEncoder):
    """Encodes the arguments of a step, and makes it depend on the references in them."""

    def __init__(self, builder: Builder, step: Step) -> None:
        super().__init__(builder.directory)
        self._builder = builder
        self.step = step
        #: The variables that were encoded so far, each with its name in the step's `with`.
        self.aliases: dict[str, str] = {}
        #: The same variables, by those names.
        self.variables: dict[str, Variable] = {}

    def arguments(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """The step's `with`."""
        entries = {name: self._entry(name, value) for name, value in arguments.items()}
        return {**entries, **{alias: f"${name}" for name, alias in self.aliases.items()}}

    def call_arguments(self, arguments: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
        """The `with` for arguments that Python loads together, and that therefore stay connected.

        `prefix` starts the names of a constructor's arguments.
        """
        with self.sharing(arguments.values(), "arguments") as has_shared_constants:
            entries = self.arguments(arguments)

        nodes = {name: node_of(value) for name, value in arguments.items()}
        # The names in `with`, by result and then by part.
        results: dict[object, dict[str, list[str]]] = {}
        for name, node in {**nodes, **self.variables}.items():
            if isinstance(node, Variable):
                parts = results.setdefault(node.whole or node.name, {})
                parts.setdefault(node.name, []).append(name)
            elif has_shared_constants:
                results.setdefault(None, {})[name] = [name]

        listed = [list(parts.values()) for parts in results.values()]
        repeated = [parts for parts in listed if sum(map(len, parts)) > 1]
        return {**entries, prefix + data.RESULTS: repeated} if repeated else entries

    def _entry(self, name: str, value: object) -> Any:
        if isinstance(node := node_of(value), Variable):
            return f"${self.step.use(node)}"
        encoded = self.encode(value, self.step.name if name == calls.FUNCTION else name)
        if constant := self._builder.constant(encoded):
            return f"${constant}"
        return self.entry_for_constant(name, encoded)

    def entry_for_constant(self, name: str, encoded: Any) -> Any:
        return escaped(encoded)

    def encode_node(self, node: Node) -> Any:
        if isinstance(node, Completion):
            for step in node.steps:
                self.step.depend_on(step.scope, step)
            return node.value
        if isinstance(node, Expression) and node.operation == "failed_indices":
            return values.expression(node.operation, self._use(node.operands[0]._node))
        if isinstance(node, Expression):
            operands = [self.encode(operand, node.operation) for operand in node.operands]
            return values.expression(node.operation, *operands)
        return values.expression("parameter", self._use(node))

    def _use(self, variable: Variable) -> str:
        name = self.alias(self.step.use(variable))
        self.variables[name] = variable
        return name

    def alias(self, variable: str) -> str:
        # A number keeps the step's definition the same when the variable is renamed.
        return self.aliases.setdefault(variable, f"_{len(self.aliases) + 1}")


def escaped(encoded: Any) -> Any:
    """A constant as an entry of `with`, where a single `$` would start the name of a parameter."""
    return f"${encoded}" if isinstance(encoded, str) and encoded.startswith("$") else encoded


def step_of(value: object) -> Step | None:
    """The step of which a value is the whole result."""
    node = node_of(value)
    if isinstance(node, Expression):
        return step_of(node.operands[0]) if node.operation == "fill" else None
    if isinstance(node, Completion):
        return node.steps[0] if node.steps else None
    return node.step if node else None


def check_positions(receiver: str, arguments: Sequence[Any]) -> None:
    """Refuses the items of a map together with results from which the failed ones are missing."""
    for results in arguments:
        step = step_of(results)
        if step is None or results is step.failures:
            continue
        if any(_is_same(items, it) for items in step.shortened_from for it in arguments):
            raise PipelineError(
                f"`{receiver}` gets the results of `{step.name}` and the items that they come from,"
                " but `allow_failures` leaves out the failed items, so their positions can differ;"
                " to keep them, write `.map(..., allow_failures=True, fill=None)`"
            )


def _is_same(first: Any, second: Any) -> bool:
    """Whether two values, which may be or contain references, are certainly equal."""
    a, b = node_of(first), node_of(second)
    if isinstance(a, Expression) and isinstance(b, Expression):
        return a.operation == b.operation and _is_same(a.operands, b.operands)
    if a is not None or b is not None:
        return a is b
    if isinstance(first, (list, tuple)) and isinstance(second, (list, tuple, range)):
        return len(first) == len(second) and all(map(_is_same, first, second))
    is_plain = type(first) is type(second) and isinstance(first, (str, int, float, os.PathLike))
    return first is second or (is_plain and first == second)


def has_references(builder: Builder, value: object) -> bool:
    finder = _ReferenceFinder(builder.directory)
    finder.encode(value, "value")
    return finder.has_found


class _ReferenceFinder(ReferenceEncoder):
    has_found = False

    def encode_node(self, node: Node) -> None:
        self.has_found = True


def python_keys(command: str) -> dict[str, Any]:
    return {"command_type": "python", "command": command, "convert_values": False}


def constant_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Options as JSON. The engine needs them before any step has run."""
    for name, option in options.items():
        for value in option.values() if isinstance(option, Mapping) else [option]:
            if isinstance(value, Reference):
                raise PipelineError(
                    f"the option `{name}` must be a constant, but `{label(value)}` has no value"
                    " until the pipeline runs; make this call in a function with `@dg.dynamic`"
                )
    return dict(plain(options))


@lru_cache(maxsize=256)
def _step_name(text: str) -> str:
    return re.sub(r"[.%\x00-\x1f]", "_", text)[:_NAME_CHARS_MAX]


def objects_directory() -> str:
    return os.path.join(project.state_directory(), "objects")


@lru_cache(maxsize=256)
def identifier(text: str) -> str:
    """A name that can follow `$`, is not hidden, and is not reserved, as `PATH` is."""
    name = re.sub(r"[\W_]+", "_", text, flags=re.ASCII).strip("_")[:_NAME_CHARS_MAX]
    name = name.lower() if re.match("[A-Z]{2}", name) else name
    return name if name[:1].isalpha() else f"value_{name}".rstrip("_")
