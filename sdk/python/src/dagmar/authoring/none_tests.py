"""Refuses `reference is None`, which is always false and which no method can intercept."""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from types import CodeType, FunctionType, ModuleType
from typing import Any

from dagmar.authoring import hints, syntax
from dagmar.authoring.references import Reference, Variable
from dagmar.authoring.tasks import TaskFunction, is_class_task
from dagmar.errors import PipelineError

#: The names that certainly hold a reference, each with whether `is None` on it is a mistake.
_References = dict[str, bool]


def check(body: object, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
    """Checks a function that is about to add steps."""
    if not isinstance(body, FunctionType) or (definition := _definition(body.__code__)) is None:
        return
    code = body.__code__
    values = {}
    for name, cell in zip(code.co_freevars, body.__closure__ or ()):
        with suppress(ValueError):
            values[name] = cell.cell_contents
    with suppress(TypeError):
        values.update(inspect.signature(body, follow_wrapped=False).bind(*args, **kwargs).arguments)
    local_names = {*code.co_varnames, *code.co_cellvars, *code.co_freevars}
    namespace = {name: it for name, it in body.__globals__.items() if name not in local_names}
    assigned = _bound_names(ast.iter_child_nodes(definition))
    namespace.update({name: it for name, it in values.items() if name not in assigned})
    # A pipeline may ask whether an argument was given. The answer is right for a reference
    # whose type excludes None.
    references = {
        name: _may_be_none(value) for name, value in values.items() if isinstance(value, Reference)
    }
    shared = {n for it in ast.walk(definition) if isinstance(it, ast.Nonlocal) for n in it.names}
    nodes = definition.body if isinstance(definition.body, list) else [definition.body]
    _Checker(code, namespace, shared).block(nodes, references)


def _may_be_none(reference: Reference) -> bool:
    node = reference._node
    has_none_default = isinstance(node, Variable) and node.has_none_default
    return has_none_default or hints.is_assignable(hints.NONE, reference._hint)


@lru_cache(maxsize=256)
def _definitions(code: CodeType, file: str) -> list[ast.FunctionDef | ast.Lambda]:
    """`file` is in the key because code objects are equal regardless of it."""
    tree = syntax.parse(file, if_contains=" None")
    found: list[ast.FunctionDef | ast.Lambda] = []
    for node in ast.walk(tree) if tree else ():
        if isinstance(node, (ast.FunctionDef, ast.Lambda)):
            line = min(it.lineno for it in [node, *getattr(node, "decorator_list", ())])
            if (getattr(node, "name", "<lambda>"), line) == (code.co_name, code.co_firstlineno):
                found.append(node)
    return found


def _definition(code: CodeType) -> ast.FunctionDef | ast.Lambda | None:
    found = _definitions(code, code.co_filename)
    # One line can have several lambdas.
    return found[0] if len(found) == 1 else None


def _bound_names(nodes: Iterable[ast.AST]) -> set[str]:
    names = set()
    for node in syntax.walk(nodes):
        if isinstance(node, ast.Name) and not isinstance(node.ctx, ast.Load):
            names.add(node.id)
        # Definitions, imports, exception handlers and patterns.
        names.update(getattr(node, field, "") for field in ("name", "asname", "rest"))
    return names


def _without(references: _References, names: set[str]) -> _References:
    return {name: it for name, it in references.items() if name not in names}


class _Checker:
    def __init__(self, code: CodeType, namespace: Mapping[str, Any], shared: set[str]) -> None:
        self._code, self._namespace = code, namespace
        #: The names that another function can assign at any time.
        self._shared = shared

    def block(self, nodes: Iterable[ast.AST], references: _References) -> _References:
        """Checks consecutive statements, and returns the references after them."""
        for node in nodes:
            references = self._statement(node, _without(references, self._shared))
        return references

    def _statement(self, node: ast.AST, before: _References) -> _References:
        # An assertion only narrows a type.
        if isinstance(node, (*syntax.FUNCTIONS, ast.ClassDef, ast.Assert)):
            return _without(before, _bound_names([node]))
        if isinstance(node, ast.If):
            before = self._statement(node.test, before)
            then, otherwise = self.block(node.body, before), self.block(node.orelse, before)
            return {name: then[name] and otherwise[name] for name in then.keys() & otherwise}
        if isinstance(node, ast.With):
            return self.block([*node.items, *node.body], before)
        if isinstance(node, (ast.Assign, ast.AnnAssign)) and node.value is not None:
            after = _without(self._statement(node.value, before), _bound_names([node]))
            if (is_mistake := self._reference(node.value, before)) is not None:
                for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                    for part in getattr(target, "elts", [target]):
                        if isinstance(part, ast.Name):
                            after[part.id] = is_mistake or part is not target
            return after
        # In anything else, such as a loop, an assignment may come before any other part.
        unchanged = _without(before, _bound_names([node]))
        if isinstance(node, ast.expr):
            for inner in syntax.walk([node]):
                self._check_comparison(inner, unchanged)
            return unchanged
        for _, value in ast.iter_fields(node):
            parts = value if isinstance(value, list) else [value]
            self.block([it for it in parts if isinstance(it, ast.AST)], unchanged)
        return unchanged

    def _check_comparison(self, node: ast.AST, references: _References) -> None:
        if not (isinstance(node, ast.Compare) and isinstance(node.ops[0], (ast.Is, ast.IsNot))):
            return
        pair = node.left, node.comparators[0]
        for value, other in (pair, pair[::-1]):
            is_none = isinstance(other, ast.Constant) and other.value is None
            if is_none and self._reference(value, references):
                name = ast.unparse(value)
                test = f"{name} {'==' if isinstance(node.ops[0], ast.Is) else '!='} None"
                self._raise(
                    node.lineno,
                    f"`{ast.unparse(node)}` tests a reference, because `{name}` has no value until"
                    f" the pipeline runs; write `dg.cond({test}, then, otherwise)` or"
                    f" `with dg.when({test}):`, or test the value in a task",
                )

    def _reference(self, node: ast.expr, references: _References) -> bool | None:
        """The entry in `_References` for an expression; None if it may not be a reference."""
        if isinstance(node, ast.Name):
            return references.get(node.id)
        if isinstance(node, (ast.Attribute, ast.Subscript)):
            return None if self._reference(node.value, references) is None else True
        if isinstance(node, ast.Call):
            function = node.func
            if isinstance(function, ast.Attribute) and function.attr == "map":
                function = function.value
            return self._is_task(function) or None
        return None

    def _is_task(self, node: ast.expr) -> bool:
        if not isinstance(node, ast.Call):
            return isinstance(self._value(node), TaskFunction)
        if isinstance(node.func, ast.Attribute) and node.func.attr == "options":
            return self._is_task(node.func.value)
        return is_class_task(self._value(node.func))

    def _value(self, node: ast.expr) -> object:
        """What a name or an attribute of a module stands for; None for anything else."""
        if isinstance(node, ast.Attribute):
            owner = self._value(node.value)
            return vars(owner).get(node.attr) if isinstance(owner, ModuleType) else None
        return self._namespace.get(node.id) if isinstance(node, ast.Name) else None

    def _raise(self, line: int, message: str) -> None:
        """Raises from a frame at the user's line, like an error of the body itself."""
        code = compile("\n" * (line - 1) + "raise error", self._code.co_filename, "exec")
        exec(code.replace(co_name=self._code.co_name), {"error": PipelineError(message)})
