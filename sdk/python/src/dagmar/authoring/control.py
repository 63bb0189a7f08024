"""Control flow that depends on the values of a run: conditions, loops and failure handlers."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import wraps
from typing import TYPE_CHECKING, Any, Literal, TypeVar, cast, overload

from dagmar.authoring import hints
from dagmar.authoring.context import BUILDER, one_call, required_builder
from dagmar.authoring.graph import Builder, Scope, Step, constant_options
from dagmar.authoring.options import CATCH_ADVICE, merge
from dagmar.authoring.references import (
    Completion,
    Reference,
    Variable,
    computed,
    hint_of,
    node_of,
)
from dagmar.errors import PipelineError

if TYPE_CHECKING:
    from dagmar.authoring.options import Duration

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])


@contextmanager
def when(condition: object) -> Iterator[None]:
    """`with dg.when(score > 0.9):` runs the steps in the block only if the condition is true.

    Otherwise they are skipped, and so are the steps that use their results.
    """
    if BUILDER.get() is None and condition:
        yield
        return
    builder = required_builder("dg.when")
    scope = builder.scope
    if isinstance(condition, Reference):
        scope.conditions.append(builder.boolean(condition, "condition"))
    else:
        scope.conditions.append(bool(condition))
    try:
        yield
    finally:
        scope.conditions.pop()


@overload
def cond(condition: object, then: Callable[[], T], otherwise: Callable[[], T] | T) -> T: ...


@overload
def cond(condition: object, then: Callable[[], T]) -> T | None: ...


@overload
def cond(condition: object, then: T, otherwise: Callable[[], T] | T) -> T: ...


@one_call
def cond(condition: object, then: Any, otherwise: Any = None) -> Any:
    """The result of `then` if the condition is true, and else that of `otherwise`.

    Each is a value, or a function without arguments. Only the steps of one function run.
    """
    builder = BUILDER.get()
    if builder is None or not isinstance(condition, Reference):
        return _result(builder, then if condition else otherwise)
    variable = builder.boolean(condition, "condition")
    step = builder.add_step("cond", {"type": "conditional"})
    step.keys["parameter"] = step.use(variable)
    scopes, result = _alternatives(builder, step, "cond", then, otherwise)
    step.keys["branches"] = {"true": scopes[0].document(), "false": scopes[1].document()}
    return result(step)


def _not_a_decorator(form: F) -> F:
    """Metaflow's `@catch` is one. Ours would call the task, and replace it with its result."""

    @wraps(form)
    def call(*args: Any, **kwargs: Any) -> Any:
        if sys._getframe(1).f_code.co_name == "<module>" and len(args) < 2:
            raise PipelineError(f"`dg.catch` is not a decorator; {CATCH_ADVICE}")
        return form(*args, **kwargs)

    return cast("F", call)


@_not_a_decorator
@one_call
def catch(attempt: Callable[[], T], fallback: Callable[[], T] | T | None = None) -> T:
    """The result of `attempt`, or that of `fallback` if one of its steps fails.

    The failure then does not fail the run. `fallback` is a value, or a function without arguments.
    """
    if not _is_function(attempt):
        raise PipelineError("`dg.catch` takes a function: `dg.catch(lambda: fetch(url), fallback)`")
    builder = BUILDER.get()
    if builder is None:
        try:
            return attempt()
        except Exception:
            return cast("T", _result(None, fallback))
    # A handler cannot have `needs`, so the first step also waits for what the handler uses.
    first = builder.add_step("try", {})
    scopes, result = _alternatives(builder, first, "catch", attempt, fallback)
    handler = builder.add_bare_step("fallback", _group(scopes[1]))
    first.keys.update(_group(scopes[0]), on_failure=handler.name)
    join = builder.add_bare_step("catch", {"type": "stub"})
    states = [f'steps["{step.name}"].state == "succeeded"' for step in (first, handler)]
    join.conditions.append(" || ".join(states))
    join.is_skippable = first.is_skippable
    join.guards.append(first)
    first.is_covered = handler.is_covered = True
    return cast("T", result(join))


@one_call
def loop(
    body: Callable[[T], T],
    state: T,
    *,
    max_iterations: int,
    until: Callable[[T], object] | None = None,
) -> T:
    """Repeats `state = body(state)`, and returns the last state.

    It ends after `max_iterations`, or after an iteration for which `until(state)` is true.
    """
    if not _is_function(body) or not (until is None or _is_function(until)):
        raise PipelineError(
            "`dg.loop` takes functions of the state:"
            " `dg.loop(improve, model, until=lambda model: model.loss < 0.1, max_iterations=10)`"
        )
    builder = BUILDER.get()
    if builder is None:
        for _ in range(max_iterations):
            state = body(state)
            if until is not None and until(state):
                break
        return state
    keys = constant_options({"type": "loop", "max_iterations": max_iterations})
    initial = builder.evaluate(state, "loop_start", output=builder.variable_name("loop"))
    step = builder.add_step("loop", keys)
    name = step.use(initial)
    with builder.nested(step) as branch:
        # The first state may be a placeholder such as None, so only a reference has a known type.
        hint = hint_of(state) if isinstance(state, Reference) else Any
        result = builder.trace(body, Reference(Variable(name, branch), hint))
        if _is_nothing(result):
            raise PipelineError("the body of `dg.loop` must return the next state")
        # If a condition skips the new state, the old one stays.
        new = Reference(builder.export(result, name, none_if_skipped=False), hint_of(result))
        if until is not None:
            is_done = computed("truth", builder.trace(until, new))
            step.keys["break_on"] = builder.evaluate(is_done, "until").name
    step.keys["branch"] = branch.document()
    return cast("T", Reference(Variable(name, step.scope, step), hint_of(result)))


def on_failure() -> AbstractContextManager[None]:
    """`with dg.on_failure():` runs the steps in the block last, if the pipeline has failed."""
    return _finalizer("on_failure", "failure()")


def always() -> AbstractContextManager[None]:
    """`with dg.always():` runs the steps in the block last, even after a failure or a cancel.

    A step in the block is skipped if it uses the result of a step that did not succeed.
    """
    return _finalizer("always", "always()")


@contextmanager
def _finalizer(name: str, condition: str) -> Iterator[None]:
    builder = required_builder(f"dg.{name}")
    outer, step = builder.scope, builder.add_bare_step(name, {})
    step.conditions.append(condition)
    step.is_finalizer = True
    with builder.nested(step) as scope:
        scope.conditions += outer.conditions
        yield
    step.keys.update(_group(scope))


@one_call
def approval(
    message: str = "",
    *,
    show: object = None,
    name: str = "approval",
    after: object = None,
    timeout: Duration | None = None,
    role: Literal["operator", "admin"] | None = None,
    second_person: bool = False,
) -> bool:
    """Waits for `dagmar approve`. Pass the result to `after` or `dg.when`.

    `show` is what the approver should look at, or a list of such things: a file or directory that
    a task returns, or the path or glob pattern of an artifact, as a string.
    The step fails if it is rejected, or if nobody has decided after `timeout`.

    On a cluster, `role` is the lowest role that may decide. With `second_person`, nobody who has
    submitted, started or retried the run may approve.
    """
    builder = required_builder("dg.approval")
    text = None
    if isinstance(cast("object", message), Reference):
        text = builder.evaluate(format("{}", message), f"{name}_message")
    entries = show if isinstance(show, (list, tuple)) else [] if show is None else [show]
    shown = [_shown(builder, f"{name}_show", entry) for entry in entries]
    options = {"timeout": timeout, "role": role, "second_person": second_person or None}
    keys = constant_options(merge({"type": "approval"}, options))
    step = builder.add_step(name, keys, after)
    step.keys["message"] = f"${{{step.use(text)}}}" if text else message.replace("${", "$${")
    if shown:
        step.keys["show"] = [
            pattern.format(step.use(variable)) if variable else pattern
            for pattern, variable in shown
        ]
    return cast("bool", Reference(Completion([step], True), bool))


def _shown(builder: Builder, name: str, value: object) -> tuple[str, Variable | None]:
    """An entry of `show`, and the variable whose name replaces its `{}`."""
    if isinstance(value, str):
        return value.replace("${", "$${"), None
    node = node_of(value)
    if isinstance(node, Completion):
        raise PipelineError(
            "`show` got a step that returns nothing; return a `dg.File` from it, or pass the path"
            " of an artifact to `show` and the step to `after`"
        )
    variable = node if isinstance(node, Variable) else builder.evaluate(value, name)
    # The files in a variable are artifacts below its name, whereas a string is a path.
    return "${{{}}}" if hints.class_of(hint_of(value)) is str else "{}", variable


@one_call
def format(template: str, /, *args: object, **kwargs: object) -> str:
    """Like `str.format`, for values that may be references: `dg.format("{:.2f}", score)`."""
    if BUILDER.get() is None:
        return template.format(*args, **kwargs)
    return cast(
        "str", computed("format", template, list(kwargs), *kwargs.values(), *args, hint=str)
    )


def _is_function(value: object) -> bool:
    return callable(value) and not isinstance(value, Reference)


def _is_nothing(value: object) -> bool:
    return value is None or isinstance(node_of(value), Completion)


def _result(builder: Builder | None, branch: Any) -> Any:
    if not _is_function(branch):
        return branch
    return branch() if builder is None else builder.trace(branch)


def _group(scope: Scope) -> dict[str, Any]:
    """The keys of a step that only contains other steps."""
    return {"type": "parallel", "branches": {"do": scope.document()}}


def _alternatives(
    builder: Builder, owner: Step, name: str, *branches: Any
) -> tuple[list[Scope], Callable[[Step], Reference]]:
    """Builds branches of which one gives the result, and a reference to that after some step."""
    scopes, results = [], []
    for branch in branches:
        with builder.nested(owner) as scope:
            results.append(_result(builder, branch))
        scopes.append(scope)
    if all(map(_is_nothing, results)):
        return scopes, lambda step: Reference(Completion([step]), hints.NONE)
    name = builder.variable_name(name)
    for scope, result in zip(scopes, results):
        with builder.entered(scope):
            builder.export(result, name)
    first, second = map(hint_of, results)
    hint = first if first == second else Any
    return scopes, lambda step: Reference(Variable(name, step.scope, step), hint)
