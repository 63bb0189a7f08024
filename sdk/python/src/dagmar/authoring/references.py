"""References: what calls return in a pipeline, in place of values that do not exist yet."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass
from types import FrameType
from typing import TYPE_CHECKING, Any, NoReturn, Union

from dagmar.authoring import hints, unpacking
from dagmar.authoring.context import BUILDER
from dagmar.errors import PipelineError
from dagmar.files import Dir, File
from dagmar.runtime.values import Encoder, Link

if TYPE_CHECKING:
    from dagmar.authoring.graph import Scope, Step

#: Starts the `repr` of a reference, by which one that was turned into text is recognised.
REPR_PREFIX = "<dagmar reference to "

#: A pipeline file has a limited depth.
_EXPRESSION_DEPTH_MAX = 16

#: In a dynamic function, a reference has these methods of `asyncio.Future`. Unless it is called,
#: such a name still means a field of the value.
FUTURE_METHODS = (
    *("result", "exception", "done", "cancel", "cancelled"),
    *("add_done_callback", "remove_done_callback", "get_loop"),
)
#: These start far above the hashes of the tasks that could be in the same set.
_HASHES = itertools.count(1 << 60)

_IN_A_TASK = "pass it to a function with `@dg.task`, which receives the value"
_FOR_EACH = (
    "to run a task for each item, write `task.map(items)`; to compute with the items, pass them to"
    " a task; to build steps from their values, use `@dg.dynamic`"
)
CONDITIONAL = "dg.cond(condition, lambda: ..., lambda: ...)"
AS_TEXT = 'to build text from it, write `dg.format("model-{}.bin", value)`'


@dataclass(eq=False)
class Variable:
    """A parameter in the engine: an input of the run, an output of a step or an item of a map."""

    name: str
    #: Where it is visible, including nested scopes.
    scope: Scope
    #: The step that must end before it has a value.
    step: Step | None = None
    #: Its entry in the `returns` of a function, which may still be changed.
    declaration: dict[str, str] | None = None
    #: Whether it is stored item by item, so that a map can iterate over it.
    is_list: bool = False
    #: Of an input of the run: the type of its default, which its annotation may not include.
    default_type: type | None = None
    #: Whether its step returns it only if another step or the result uses it.
    is_on_demand: bool = False
    #: If it is part of a tuple that a function returns, the output that the parts have replaced.
    #: The parameters of a run that can share objects have one too.
    whole: Variable | None = None

    def declare_list(self) -> None:
        assert self.declaration is not None
        self.declaration["type"], self.is_list = "list", True


@dataclass(eq=False)
class Expression:
    """One of `values.OPERATIONS`, which the step that receives it evaluates."""

    operation: str
    operands: tuple[Any, ...]
    depth: int = 1


@dataclass(eq=False)
class Completion:
    """The end of steps that have no outputs."""

    steps: list[Step]
    value: bool | None = None


Node = Union[Variable, Expression, Completion]


class ValueNeededError(PipelineError):
    """Python code asked for the value of a reference."""


class ReferenceEncoder(Encoder):
    """An encoder for values that may contain references."""

    def encode(self, value: object, name: str) -> Any:
        try:
            return super().encode(value, name)
        except PipelineError:
            raise
        except ValueError as error:
            raise PipelineError(str(error)) from None

    def encode_node(self, node: Node) -> Any:
        raise NotImplementedError


def _operator(name: str, *, reflected: bool = False) -> Callable[[Reference, Any], Reference]:
    def apply(self: Reference, other: Any) -> Reference:
        left, right = (other, self) if reflected else (self, other)
        hint = hints.operation(name, hint_of(left), hint_of(right))
        node = node_of(left)
        # `sum` of many references stays flat.
        if name == "add" and isinstance(node, Expression) and node.operation == "add":
            return Reference(Expression(name, (*node.operands, right), node.depth), hint)
        return computed(name, left, right, hint=hint)

    return apply


def _refusal(action: str, advice: str) -> Callable[..., NoReturn]:
    def refuse(self: Reference, *args: Any, **kwargs: Any) -> NoReturn:
        raise _value_needed(self, action, advice)

    return refuse


class FutureLike:
    """What asyncio expects of a future, besides `FUTURE_METHODS`."""

    __slots__ = ("_hash",)
    _asyncio_future_blocking = False
    _cancel_message = None

    def _make_cancelled_error(self) -> BaseException:
        import asyncio

        return asyncio.CancelledError()

    def _sequence_number(self, caller: FrameType) -> int:
        """A hash that no other has, so that the sets of asyncio never have to use `==`.

        Only asyncio gets it. Any other code may mean the value, as in `prices.get(choose())`, and
        nothing tells a lookup from an insertion, or what else the collection holds.
        """
        if caller.f_globals.get("__package__") != "asyncio":
            raise PipelineError(
                "a reference cannot be a key of a dictionary or an element of a set; get its value"
                " with `await` or `.result()`. In an `async def`, you can keep"
                " `asyncio.create_task(reference)` there"
            )
        if not hasattr(self, "_hash"):
            self._hash = next(_HASHES)
        return self._hash


class Reference(Link, FutureLike):
    """Stands for a value while a pipeline is built. Type checkers see the value's own type.

    All of its own attributes start with `_`, because any other is a field of the value.
    """

    __slots__ = ("__weakref__", "_future", "_hint", "_node")
    __module__ = "dagmar"
    #: Makes `numpy_value * reference` call `__rmul__`.
    __array_priority__ = 1000.0

    def __init__(self, node: Node, hint: Any = Any) -> None:
        self._node, self._hint = node, hint

    def _encode(self, encoder: Encoder) -> Any:
        if not isinstance(encoder, ReferenceEncoder):
            raise PipelineError(f"`{label(self)}` is a reference, and has left its pipeline")
        return encoder.encode_node(self._node)

    def __repr__(self) -> str:
        return f"{REPR_PREFIX}{label(self)}: {hints.describe(self._hint)}>"

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        if (parts := pipeline_result(self)) is not None and name not in FUTURE_METHODS:
            return getattr(parts, name)
        is_method = name == "result" or (name in FUTURE_METHODS and _is_in_dynamic_function())
        try:
            hint = hints.attribute(self._hint, name)
        except PipelineError:
            if not is_method:
                raise
            hint = Any
        return computed("getattr", self, name, hint=hint)

    def __await__(self) -> Generator[Any, None, Any]:
        return (yield from self._as_future().__await__())

    def _as_future(self) -> Any:
        if not hasattr(self, "_future"):
            builder = BUILDER.get()
            if builder is None:
                raise PipelineError(f"`{label(self)}` is a reference, and has left its pipeline")
            self._future = builder.future_of(self)
        return self._future

    def __hash__(self) -> int:
        if not _is_in_dynamic_function():
            raise _value_needed(self, "look up", _IN_A_TASK)
        return self._sequence_number(sys._getframe(1))

    def __setattr__(self, name: str, value: Any) -> None:
        if name not in self.__slots__ and name not in FutureLike.__slots__:
            raise _value_needed(self, "change", _IN_A_TASK)
        super().__setattr__(name, value)

    def __getitem__(self, key: Any) -> Any:
        if (parts := pipeline_result(self)) is not None and not isinstance(key, Reference):
            return parts[key]
        hint, node = hints.subscript(self._hint, key), self._node
        if isinstance(node, Expression) and node.operation == "tuple" and type(key) in (int, slice):
            return node.operands[key]
        return computed("getitem", self, key, hint=hint)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        node = self._node
        if not (isinstance(node, Expression) and node.operation == "getattr"):
            raise _value_needed(self, "call", _IN_A_TASK)
        owner, method = node.operands
        if method in FUTURE_METHODS:
            return getattr(owner._as_future(), method)(*args, **kwargs)
        if method in ("glob", "rglob") and len(args) == 1 and not kwargs:
            pattern = args[0] if method == "glob" else "**/" + args[0]
            item = File if hints.class_of(hint_of(owner)) is Dir else Any
            return computed("glob", owner, pattern, hint=hints.list_of(item))
        raise _value_needed(owner, f"call `.{method}()` on", _IN_A_TASK)

    def __iter__(self) -> Iterator[Any]:
        if (result := pipeline_result(self)) is not None:
            return iter(list(result))
        assignment = unpacking.current(sys._getframe(1))
        if (parts := hints.elements(self._hint)) is not None:
            if assignment is not None and assignment.targets not in (None, len(parts)):
                raise PipelineError(
                    f"cannot unpack `{label(self)}` into {assignment.targets} names: it is"
                    f" {hints.describe(self._hint)}, of length {len(parts)}"
                )
            return iter([self[index] for index in range(len(parts))])
        if assignment is None:
            raise _value_needed(self, "iterate over", _FOR_EACH)
        if assignment.targets is None:
            advice = "name every element, index it, or annotate it as a tuple of fixed length"
            raise _value_needed(self, "use `*` to unpack", advice)
        if not hints.is_iterable(self._hint):
            raise PipelineError(
                f"cannot unpack `{label(self)}`: it is {hints.describe(self._hint)}"
            )
        builder, node = BUILDER.get(), self._node
        is_whole_result = assignment.follows_call and hints.class_of(self._hint) in (None, tuple)
        if builder and is_whole_result and assignment.targets > 1 and builder.is_unused(node):
            self._node = builder.split(node, [hints.item(self._hint)] * assignment.targets)
        return iter([self[index] for index in range(assignment.targets)])

    def __neg__(self) -> Reference:
        return computed("neg", self, hint=self._hint)

    def __abs__(self) -> Reference:
        return computed("abs", self, hint=self._hint)

    def __invert__(self) -> Reference:
        return computed("invert", self, hint=self._hint)

    def __copy__(self) -> Reference:
        return self

    def __deepcopy__(self, memo: object) -> Reference:
        return self

    __lt__, __le__ = _operator("lt"), _operator("le")
    __gt__, __ge__ = _operator("gt"), _operator("ge")
    __eq__, __ne__ = _operator("eq"), _operator("ne")  # type: ignore[assignment]
    __and__, __rand__ = _operator("and"), _operator("and", reflected=True)
    __or__, __ror__ = _operator("or"), _operator("or", reflected=True)
    __add__, __radd__ = _operator("add"), _operator("add", reflected=True)
    __sub__, __rsub__ = _operator("sub"), _operator("sub", reflected=True)
    __mul__, __rmul__ = _operator("mul"), _operator("mul", reflected=True)
    __mod__, __rmod__ = _operator("mod"), _operator("mod", reflected=True)
    __pow__, __rpow__ = _operator("pow"), _operator("pow", reflected=True)
    __truediv__, __rtruediv__ = _operator("truediv"), _operator("truediv", reflected=True)
    __floordiv__, __rfloordiv__ = _operator("floordiv"), _operator("floordiv", reflected=True)

    __bool__ = _refusal(
        "branch on",
        f"write `with dg.when(condition):` or `{CONDITIONAL}` for `if`, `dg.loop(...)` for `while`,"
        " and `&`, `|`, `~` for `and`, `or`, `not`. Or move this code into a function with"
        " `@dg.dynamic`, where `.result()` gives the value",
    )
    __index__ = _refusal(
        "count or index with",
        "return the list from a task and `.map` over it, or use `@dg.dynamic`",
    )
    __format__ = _refusal("format", AS_TEXT)
    __fspath__ = _refusal(
        "open or build a path from", f'write `directory / "name"` for a path, or {_IN_A_TASK}'
    )
    __len__ = _refusal("take the length of", _FOR_EACH)
    __contains__ = _refusal("search in", _IN_A_TASK)
    __setitem__ = __delitem__ = _refusal("change", _IN_A_TASK)
    __int__ = __float__ = __round__ = __array__ = _refusal("convert", _IN_A_TASK)
    __matmul__ = __rmatmul__ = _refusal("multiply", _IN_A_TASK)
    __reduce__ = _refusal("pickle", _IN_A_TASK)
    __enter__ = __exit__ = _refusal("enter", "write `with dg.when(condition):`")
    __rshift__ = __rrshift__ = __lshift__ = _refusal(
        "use `>>` or `<<` on", "to order steps, write `second.options(after=first_result)(...)`"
    )


def computed(operation: str, *operands: Any, hint: Any = Any) -> Reference:
    """A reference to the result of an operation."""
    nodes = [node for node in map(node_of, operands) if isinstance(node, Expression)]
    depth = 1 + max((node.depth for node in nodes), default=0)
    if depth > _EXPRESSION_DEPTH_MAX:
        raise PipelineError("this expression has too many operations; compute it in a task")
    return Reference(Expression(operation, operands, depth), hint)


def node_of(value: object) -> Node | None:
    return value._node if isinstance(value, Reference) else None


def pipeline_result(reference: Reference) -> Any:
    """What a nested pipeline has returned, if this reference only makes that awaitable."""
    node = reference._node
    if isinstance(node, Expression) and node.operation == "pipeline_result":
        return node.operands[0]
    return None


def hint_of(value: object) -> Any:
    """The type of a value, or of the value for which it stands."""
    if type(value) is tuple and value:
        return hints.tuple_of(map(hint_of, value))
    return value._hint if isinstance(value, Reference) else type(value)


def label(value: object) -> str:
    """How messages refer to a value."""
    node = node_of(value)
    if isinstance(node, Variable):
        return node.step.name if node.step else node.name
    if isinstance(node, Completion):
        return node.steps[-1].name if node.steps else "None"
    if node is None:
        return repr(value)
    if node.operation == "getattr":
        return f"{label(node.operands[0])}.{node.operands[1]}"
    if node.operation == "getitem":
        return f"{label(node.operands[0])}[{label(node.operands[1])}]"
    return next((label(it) for it in node.operands if isinstance(it, Reference)), node.operation)


def _is_in_dynamic_function() -> bool:
    builder = BUILDER.get()
    return builder is not None and builder.is_dynamic


def _value_needed(reference: Reference, action: str, advice: str) -> ValueNeededError:
    if _is_in_dynamic_function():
        return ValueNeededError(
            f"cannot {action} `{label(reference)}`, because it is a reference; get its value with"
            " `await` or `.result()`"
        )
    return ValueNeededError(
        f"cannot {action} `{label(reference)}`, because it has no value until the pipeline runs;"
        f" {advice}"
    )
