"""Finds a `try` around the call of a task, where it cannot see the failure of the step.

A call only adds a step, which runs later. This looks at the frames on the stack when a step is
added, so it finds a `try` in any helper, and never one around other code.
"""

from __future__ import annotations

import ast
import contextlib
import sys
from functools import lru_cache
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any, NamedTuple

from dagmar.authoring import locations, syntax
from dagmar.errors import PipelineError

#: The module that calls the body of a pipeline, and the one with which every build begins.
_PIPELINE_CALLER = "dagmar.authoring.documents"
_BUILD_CALLER = "dagmar.authoring.tracebacks"

_TRY = (ast.Try, getattr(ast, "TryStar", ast.Try))
_EXCEPT = "`except`"
_FINALLY = "`finally`"


class Handler(NamedTuple):
    """Code that is meant to run after the failure of a task."""

    #: Such as "`except`".
    keyword: str
    #: `FILE:LINE`.
    line: str
    #: False in a dynamic function, where it works if the function waits for the task.
    is_in_pipeline: bool = False

    @property
    def is_cleanup(self) -> bool:
        return self.keyword == _FINALLY

    @property
    def problem(self) -> str:
        start = f"{self.line}: this {self.keyword} cannot react to the failure of a task, because"
        if not self.is_in_pipeline:
            return f"{start} the function does not wait; add `.result()` or `await` to the call"
        other = "`with dg.always():`" if self.is_cleanup else "`dg.catch`"
        advice = (
            f"{start} a `@dg.pipeline` is built before any step runs; move this code into a"
            f" function with `@dg.dynamic`, and wait there with `.result()`, or use {other}"
        )
        if self.keyword != _EXCEPT:
            return advice
        return f"{advice}. If it is for other code, move the task out of the `try`, into `else`"


def around_call() -> Handler | None:
    """The innermost handler around the code that is adding a step."""
    handler = None
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        module = frame.f_globals.get("__name__")
        if module == _BUILD_CALLER:
            break
        if module == _PIPELINE_CALLER and handler is not None:
            return handler._replace(is_in_pipeline=True)
        handler = handler or _handler_in(frame)
        frame = frame.f_back
    return handler


def _handler_in(frame: FrameType) -> Handler | None:
    file = frame.f_code.co_filename
    if locations.is_sdk_code(file):
        return None
    for node in _blocks_of(frame.f_code, file):
        if isinstance(node, ast.With):
            items = node.items if _contains(node.body, frame.f_lineno) else []
            if any(_catches(item.context_expr, frame) for item in items):
                return Handler("`with`", locations.line(file, node.lineno))
        elif _contains(node.body, frame.f_lineno) and _handles_failures(node):
            return Handler(_EXCEPT, locations.line(file, node.handlers[0].lineno))
        elif _contains(node.finalbody, frame.f_lineno):
            return Handler(_FINALLY, locations.line(file, node.finalbody[0].lineno))
    return None


@lru_cache(maxsize=256)
def _blocks_of(code: CodeType, file: str) -> list[Any]:
    """The `try` and `with` statements of a function."""
    definition = syntax.definition_of(code, file) if locations.is_user_code(file) else None
    nodes = syntax.walk(ast.iter_child_nodes(definition)) if definition else ()
    return [node for node in nodes if isinstance(node, (*_TRY, ast.With))]


def _contains(block: list[ast.stmt], line: int) -> bool:
    return any(it.lineno <= line <= (it.end_lineno or it.lineno) for it in block)


def _handles_failures(node: ast.Try) -> bool:
    """A `PipelineError` is raised by the call itself, so its handler works."""
    caught = [ast.unparse(handler.type) if handler.type else "" for handler in node.handlers]
    return not all(name.endswith(PipelineError.__name__) for name in caught)


def _catches(manager: ast.expr, frame: FrameType) -> bool:
    """Whether this is `suppress`, or a `@contextmanager` with an `except` around its `yield`."""
    function = _value_of(manager.func, frame) if isinstance(manager, ast.Call) else None
    if function is contextlib.suppress:
        return True
    generator = vars(function).get("__wrapped__") if type(function) is FunctionType else None
    if type(generator) is not FunctionType or not locations.is_project_function(generator):
        return False
    for node in _blocks_of(generator.__code__, generator.__code__.co_filename):
        yields = any(isinstance(it, ast.Yield) for it in syntax.walk(node.body))
        if yields and not isinstance(node, ast.With) and _handles_failures(node):
            return True
    return False


def _value_of(node: ast.expr, frame: FrameType) -> Any:
    """What a name or an attribute of a module stands for; None for any other expression."""
    if isinstance(node, ast.Name):
        return frame.f_locals.get(node.id, frame.f_globals.get(node.id))
    if isinstance(node, ast.Attribute):
        owner = _value_of(node.value, frame)
        return vars(owner).get(node.attr) if type(owner) is ModuleType else None
    return None
