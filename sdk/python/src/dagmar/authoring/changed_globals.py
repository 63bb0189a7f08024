"""Refuses a task that reads a global which its script, pipeline or dynamic function changes.

The task imports its module in another process, so it would silently compute with the old value.
This reads the source, which shows who makes a change. The changes that it does not show, such as
those through an alias, get a warning from the values that `runtime/global_values.py` finds.
"""

from __future__ import annotations

import ast
import inspect
import sys
from collections.abc import Iterator
from types import CodeType, FunctionType, MethodType
from typing import Any, NamedTuple

from dagmar.authoring import locations, syntax
from dagmar.authoring.tasks import TaskFunction, class_of_task
from dagmar.errors import PipelineError

_SCOPES = (*syntax.FUNCTIONS, ast.ClassDef)
_CONTAINERS = (dict, list, set)
_CHANGING_METHODS = (
    *("add", "append", "clear", "discard", "extend", "insert", "pop", "popitem", "remove"),
    *("reverse", "setdefault", "sort", "update"),
)


class Place(NamedTuple):
    """A part of an object, or of the namespace of a module."""

    owner_id: int
    #: The attributes and constant keys that lead to it.
    path: tuple[Any, ...]

    def overlaps(self, other: Place) -> bool:
        pairs = zip(self.path, other.path)
        return self.owner_id == other.owner_id and all(left == right for left, right in pairs)


class _Change(NamedTuple):
    name: str
    line: str
    #: A task can make a change in a function itself, but not one in the main block of a script.
    is_in_function: bool


class GlobalUses:
    """What a function or class does with globals, also through the project's code that it names."""

    def __init__(self, definition: Any, *, follows_tasks: bool) -> None:
        self._reads: set[Place] = set()
        self._changes: dict[Place, _Change] = {}
        self._pending = [definition]
        self._add_pending(follows_tasks=follows_tasks)

    def add_block(self, statements: list[ast.stmt], namespace: dict[str, Any]) -> None:
        """Adds code at the top level of a module."""
        nodes = list(syntax.walk(statements, skip=_SCOPES))
        loops = [node.target for node in nodes if isinstance(node, ast.comprehension)]
        loop_variables = set(syntax.walk(loops))
        nodes = [node for node in nodes if node not in loop_variables]
        for access in _accesses(nodes):
            self._add_use(access, namespace, namespace["__file__"], is_in_function=False)
        self._add_pending(follows_tasks=False)

    def depends_on(self, place: Place) -> bool:
        # A task that sets the value itself, as in a lazy cache, does not depend on its caller.
        is_own = any(map(place.overlaps, self._changes))
        return not is_own and self.reads(place)

    def reads(self, place: Place) -> bool:
        return any(map(place.overlaps, self._reads))

    def check_call(self, task: TaskFunction[..., Any]) -> None:
        if not self._changes:
            return
        # Within an ordinary task, other tasks are plain functions.
        uses = GlobalUses(task.function, follows_tasks=True)
        for place, change in self._changes.items():
            is_missed = uses.depends_on(place) if change.is_in_function else uses.reads(place)
            if is_missed:
                raise PipelineError(
                    f"`{task.name}` reads the global `{change.name}`, which {change.line} changes."
                    " A task runs in another process, so it would not see that. Pass the value as"
                    " an argument of the task"
                )

    def _add_pending(self, *, follows_tasks: bool) -> None:
        for function in _project_functions(self._pending, follows_tasks=follows_tasks):
            self._add_function(function)

    def _add_function(self, function: FunctionType) -> None:
        code = function.__code__
        definition = syntax.definition_of(code, code.co_filename)
        if definition is None:
            return
        local_names = set(_local_names(code))
        for access in _accesses(list(ast.walk(definition))):
            if access.path[0] not in local_names:
                self._add_use(access, function.__globals__, code.co_filename, is_in_function=True)

    def _add_use(
        self, access: _Access, namespace: dict[str, Any], file: str, *, is_in_function: bool
    ) -> None:
        path = access.path
        while len(path) > 1 and locations.is_project_module(namespace.get(path[0])):
            namespace = vars(namespace[path[0]])
            path = path[1:]
        name = path[0]
        value = namespace.get(name)
        self._pending.append(value)

        variable = Place(id(namespace), (name,))
        # Even a change may start from the old value, as in `COUNT += 1`.
        self._reads.add(variable)
        # A method can use all of its object.
        part = Place(id(value), path[1:-1] if access.is_called else path[1:])
        is_changing_call = (
            access.is_called
            and issubclass(type(value), _CONTAINERS)
            and path[-1] in _CHANGING_METHODS
        )
        if not access.is_assigned and not is_changing_call:
            self._reads.add(part)
            return

        change = _Change(name, locations.line(file, access.line), is_in_function)
        if len(path) == 1 and not access.has_computed_key:
            self._changes.setdefault(variable, change)
        elif _is_data(value):
            self._changes.setdefault(part, change)


def _project_functions(pending: list[Any], *, follows_tasks: bool) -> Iterator[FunctionType]:
    """The project's functions in some values, to which the caller can add while it iterates."""
    seen = set()
    while pending:
        value = pending.pop()
        if id(value) in seen:
            continue
        seen.add(id(value))

        # `isinstance` would evaluate a lazy proxy.
        kind = type(value)
        if issubclass(kind, type):
            if _is_in_project(value) and (follows_tasks or not class_of_task(value)):
                pending += [*vars(value).values(), *value.__bases__]
        elif kind in (staticmethod, classmethod, MethodType):
            pending.append(value.__func__)
        elif kind is property:
            pending.append(value.fget)
        elif follows_tasks or not issubclass(kind, TaskFunction):
            pending.append(inspect.getattr_static(value, "__wrapped__", None))
            if kind is FunctionType and locations.is_project_function(value):
                yield value


class _Access(NamedTuple):
    """An expression such as `config.RATES["first"]`."""

    #: Ends before the first computed key.
    path: tuple[Any, ...]
    has_computed_key: bool
    is_assigned: bool
    is_called: bool
    line: int


def _accesses(nodes: list[ast.AST]) -> Iterator[_Access]:
    parents = {child: node for node in nodes for child in ast.iter_child_nodes(node)}
    for node in nodes:
        if isinstance(node, ast.Name):
            yield _access_from(node, parents)


def _access_from(name: ast.Name, parents: dict[ast.AST, ast.AST]) -> _Access:
    node: ast.Name | ast.Attribute | ast.Subscript = name
    path: list[Any] = [name.id]
    parent = parents[node]
    while isinstance(parent, (ast.Attribute, ast.Subscript)) and parent.value is node:
        if isinstance(parent, ast.Attribute):
            path.append(parent.attr)
        else:
            path.append(parent.slice.value if isinstance(parent.slice, ast.Constant) else ...)
        node = parent
        parent = parents[node]

    has_computed_key = ... in path
    return _Access(
        tuple(path[: path.index(...)] if has_computed_key else path),
        has_computed_key,
        is_assigned=not isinstance(node.ctx, ast.Load),
        is_called=isinstance(parent, ast.Call) and parent.func is node and not has_computed_key,
        line=name.lineno,
    )


def _local_names(code: CodeType) -> Iterator[str]:
    yield from (*code.co_varnames, *code.co_cellvars, *code.co_freevars)
    if not code.co_flags & inspect.CO_OPTIMIZED:
        # This is the body of a class.
        yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _local_names(constant)


def _is_data(value: object) -> bool:
    """False for the objects of libraries, such as a logger, which each process sets up itself."""
    cls: Any = value if issubclass(type(value), type) else type(value)
    is_namespace = cls.__module__ in ("argparse", "types")
    return issubclass(cls, _CONTAINERS) or is_namespace or _is_in_project(cls)


def _is_in_project(cls: type) -> bool:
    return locations.is_project_module(sys.modules.get(cls.__module__))
