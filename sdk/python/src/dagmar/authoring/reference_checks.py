"""Refuses the tests of a reference that no method can intercept, such as `is` and `isinstance`.

They would answer for the reference instead of its value, and so choose a wrong branch. So would a
`dg.cond` or a `dg.when` that is written like an `if`. This module follows references through the
source of a body, and of the user's functions that it calls.
"""

from __future__ import annotations

import ast
import builtins
import inspect
import sys
from collections import ChainMap
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import Enum
from functools import lru_cache
from types import FunctionType, ModuleType
from typing import Any, Union

import dagmar
from dagmar.authoring import hints, locations, syntax
from dagmar.authoring.pipelines import PipelineFunction
from dagmar.authoring.references import CONDITIONAL, FUTURE_METHODS, Reference, Variable
from dagmar.authoring.signatures import signature_of
from dagmar.authoring.tasks import TaskFunction, class_of_task
from dagmar.errors import PipelineError

_IN_A_TASK = "test the value in a task, or in a function with `@dg.dynamic`"
_COMPREHENSIONS = (ast.ListComp, ast.SetComp, ast.GeneratorExp, ast.DictComp)
#: The second iteration of a loop sees what the first has assigned.
_ITERATIONS = 2


@dataclass(frozen=True)
class _Reference:
    hint: Any = Any
    #: See `Variable.default_type`.
    default_type: type | None = None
    #: A function may ask what it was given, and gets the right answer if the type settles it.
    is_argument: bool = False


@dataclass(frozen=True)
class _References:
    """A list or a tuple of references."""

    item: _Reference


@dataclass(frozen=True)
class _Derived:
    """Anything else that was made from a reference, and so may be one or contain one."""


@dataclass(frozen=True)
class _Task:
    """A call of it returns a reference of this type."""

    result: Any = Any


@dataclass(frozen=True, eq=False)
class _Object:
    value: Any


#: What an expression stands for; None if that is unknown. A definition is local.
_Known = Union[_Reference, _References, _Derived, _Task, _Object, syntax.Definition, None]
_Names = ChainMap[str, _Known]


def check(body: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
    """Checks a function that is about to add steps."""
    # A task also wraps a function, but that one gets values.
    function = inspect.unwrap(body, stop=lambda wrapper: not isinstance(wrapper, FunctionType))
    if isinstance(function, FunctionType):
        keywords = {name: _describe(value) for name, value in kwargs.items()}
        arguments = _Arguments([_describe(value) for value in args], keywords)
        _check_function(function, arguments, _Search(function))


@dataclass
class _Arguments:
    positional: list[_Known]
    keywords: dict[str, _Known]
    #: The positional arguments from the first `*` on, whose positions are unknown.
    unpacked: list[_Known] = field(default_factory=list)

    def values(self) -> list[_Known]:
        return [*self.positional, *self.unpacked, *self.keywords.values()]

    def bind(self, declared: ast.arguments) -> dict[str, _Known]:
        """The arguments that are references or tasks, by name."""
        names = [it.arg for it in (*declared.posonlyargs, *declared.args)]
        given = dict(zip(names, self.positional))
        keywords = dict(self.keywords)
        unpacked = _derived([*self.unpacked, keywords.get("**")])
        for parameter in (*declared.args, *declared.kwonlyargs):
            given.setdefault(parameter.arg, keywords.pop(parameter.arg, unpacked))
        if declared.vararg:
            given[declared.vararg.arg] = _derived([*self.positional[len(names) :], *self.unpacked])
        if declared.kwarg:
            given[declared.kwarg.arg] = _derived(keywords.values())
        return {
            name: replace(known, is_argument=True) if isinstance(known, _Reference) else known
            for name, known in given.items()
            if isinstance(known, (_Reference, _References, _Derived, _Task))
        }


@dataclass
class _Search:
    #: The function with which the check has begun.
    body: FunctionType
    #: False while it only finds out what a function returns.
    is_reporting: bool = True
    #: What each call returns. This also ends a recursion.
    results: dict[object, _Known] = field(default_factory=dict)

    def follows(self, function: FunctionType) -> bool:
        is_beside_body = function.__globals__ is self.body.__globals__
        return is_beside_body or locations.is_project_function(function)


def _check_function(function: FunctionType, arguments: _Arguments, search: _Search) -> _Known:
    """Checks a call, and returns what is known about its result."""
    code = function.__code__
    if (definition := syntax.definition_of(code, code.co_filename)) is None:
        return None
    captured: dict[str, _Known] = dict.fromkeys(code.co_freevars)
    for name, cell in zip(code.co_freevars, function.__closure__ or ()):
        with suppress(ValueError):
            captured[name] = _describe(cell.cell_contents)
    return _Checker(function, definition, search).run(arguments, ChainMap(captured))


class _Checker:
    """Walks through one call of `definition`, which is `function` or is nested in it."""

    def __init__(
        self, function: FunctionType, definition: syntax.Definition, search: _Search
    ) -> None:
        self._function = function
        self._definition = definition
        self._search = search
        self._returned: list[_Known] = []

    def run(self, arguments: _Arguments, enclosing: _Names) -> _Known:
        definition = self._definition
        bound = arguments.bind(definition.args)
        results = self._search.results
        key = self._function, definition, repr(bound), self._search.is_reporting
        if key not in results:
            results[key] = None
            names = enclosing.new_child({**dict.fromkeys(_local_names(definition)), **bound})
            if isinstance(definition, ast.Lambda):
                self._returned.append(self._expression(definition.body, names))
            else:
                self._block(definition.body, names)
                if not isinstance(definition.body[-1], ast.Return):
                    self._returned.append(None)
            result = _common(self._returned)
            results[key] = None if isinstance(result, ast.AST) else result
        return results[key]

    # Statements

    def _block(self, nodes: Iterable[ast.AST], names: _Names) -> None:
        statements = list(nodes)
        for node in statements:
            self._statement(node, names)
        for node in statements[:-1]:
            self._check_early_return(node, names)

    def _statement(self, node: ast.AST, names: _Names) -> None:
        """Checks a statement or a part of one, and updates `names`."""
        if isinstance(node, ast.expr):
            self._expression(node, names)
        elif isinstance(node, ast.FunctionDef):
            names[node.name] = self._local_function(node, names)
        elif isinstance(node, (ast.AsyncFunctionDef, ast.ClassDef, ast.Raise)):
            _forget(node, names)
        elif isinstance(node, ast.Assert):
            terms = node.test.values if isinstance(node.test, ast.BoolOp) else [node.test]
            self._block([term for term in terms if not _narrows_type(term)], names)
        elif isinstance(node, ast.Return):
            self._returned.append(self._expression(node.value, names) if node.value else None)
        elif isinstance(node, ast.Assign):
            self._assignment(node.targets, node.value, names)
        elif isinstance(node, ast.AnnAssign) and node.value is not None:
            self._assignment([node.target], node.value, names)
        elif isinstance(node, ast.AugAssign):
            operands = [self._expression(it, names) for it in (node.target, node.value)]
            self._store(node.target, _derived(operands), names)
        elif isinstance(node, ast.If):
            self._if(node, names)
        elif isinstance(node, ast.For):
            self._for(node, names)
        elif isinstance(node, ast.While):
            for _ in range(_ITERATIONS):
                self._unordered(node, names)
        elif isinstance(node, ast.With):
            self._block([*node.items, *node.body], names)
        else:
            self._check_match(node, names)
            self._unordered(node, names)

    def _local_function(self, node: ast.FunctionDef, names: _Names) -> _Known:
        if not node.decorator_list:
            return node
        outermost = node.decorator_list[0]
        decorator = outermost.func if isinstance(outermost, ast.Call) else outermost
        is_task = _is_one_of(self._expression(decorator, names), dagmar.task, dagmar.dynamic)
        return _Task() if is_task else None

    def _assignment(self, targets: list[ast.expr], value: ast.expr, names: _Names) -> None:
        pairs = [pair for target in targets for pair in _assigned_pairs(target, value)]
        assigned = {target: self._expression(source, names) for target, source in pairs}
        for target, known in assigned.items():
            self._store(target, known, names)

    def _store(self, target: ast.expr, known: _Known, names: _Names) -> None:
        _assign(target, known, names)
        if isinstance(target, (ast.Attribute, ast.Subscript)) and _derived([known]):
            self._mark_container(target.value, names)

    def _mark_container(self, node: ast.expr, names: _Names) -> None:
        """Notes that the variable at the start of `node` was given a reference, and may keep it."""
        while isinstance(node, (ast.Attribute, ast.Subscript, ast.Call)):
            node = node.func if isinstance(node, ast.Call) else node.value
        if isinstance(node, ast.Name) and _is_plain_data(self._lookup(node.id, names)):
            scope = next((it for it in names.maps if node.id in it), names.maps[-1])
            scope[node.id] = _Derived()

    def _assign_item(self, target: ast.expr, items: ast.expr, names: _Names) -> None:
        """Keeps the columns of `zip` apart, so that one of plain values can still be tested."""
        pairs = [(target, items)]
        if isinstance(items, ast.Call) and _is_one_of(self._expression(items.func, names), zip):
            columns = _assigned_pairs(target, ast.Tuple(items.args, ast.Load()))
            pairs = columns if len(columns) > 1 else pairs
        assigned = {part: self._expression(column, names) for part, column in pairs}
        for part, known in assigned.items():
            _assign(part, _item(known), names)

    def _if(self, node: ast.If, names: _Names) -> None:
        self._expression(node.test, names)
        then = names.new_child()
        otherwise = names.new_child()
        self._block(node.body, then)
        self._block(node.orelse, otherwise)
        for name in {*then.maps[0], *otherwise.maps[0]}:
            names[name] = _common([then.get(name), otherwise.get(name)])

    def _for(self, node: ast.For, names: _Names) -> None:
        for _ in range(_ITERATIONS):
            inside = names.new_child()
            self._assign_item(node.target, node.iter, inside)
            self._block(node.body, inside)
            _merge(inside, names)
        self._optional_block(node.orelse, names)

    def _unordered(self, node: ast.AST, names: _Names) -> None:
        """For any other statement, in which an assignment may come before any part."""
        for name in _bound_names(node):
            names[name] = _derived([names.get(name)])
        for _, value in ast.iter_fields(node):
            parts = value if isinstance(value, list) else [value]
            self._optional_block([it for it in parts if isinstance(it, ast.AST)], names)

    def _optional_block(self, nodes: Iterable[ast.AST], names: _Names) -> None:
        inside = names.new_child()
        self._block(nodes, inside)
        _merge(inside, names)

    # Expressions

    def _expression(self, node: ast.expr, names: _Names) -> _Known:
        """Checks an expression, and returns what is known about its value."""
        if isinstance(node, ast.Constant):
            return _Object(node.value)
        if isinstance(node, ast.Name):
            return self._lookup(node.id, names)
        if isinstance(node, ast.Lambda):
            return node
        if isinstance(node, ast.NamedExpr):
            names[node.target.id] = self._expression(node.value, names)
            return names[node.target.id]
        if isinstance(node, ast.Attribute):
            return self._attribute(node, self._expression(node.value, names))
        if isinstance(node, ast.Call):
            return self._call(node, names)
        if isinstance(node, _COMPREHENSIONS):
            return self._comprehension(node, names.new_child())

        children = [it for it in ast.iter_child_nodes(node) if isinstance(it, ast.expr)]
        operands = [self._expression(child, names) for child in children]
        if isinstance(node, ast.Compare):
            self._check_identity(node, operands)
        if isinstance(node, ast.Await):
            return None
        if isinstance(node, (ast.Yield, ast.YieldFrom)):
            self._returned.append(_derived(operands))
        return _combined(node, operands)

    def _lookup(self, name: str, names: _Names) -> _Known:
        if name in _nonlocal_names(self._definition):
            return None
        if name in names:
            return names[name]
        for namespace in (self._function.__globals__, vars(builtins)):
            if name in namespace:
                return _describe(namespace[name])
        return None

    def _attribute(self, node: ast.Attribute, owner: _Known) -> _Known:
        if isinstance(owner, _Reference):
            if node.attr == "__class__":
                self._refuse(node, node.value, _IN_A_TASK)
            with suppress(PipelineError):
                return _Reference(hints.attribute(owner.hint, node.attr))
        if isinstance(owner, _Object) and issubclass(type(owner.value), ModuleType):
            # Our own lazy attributes are the only ones that are known to have no side effects.
            is_available = owner.value is dagmar or node.attr in vars(owner.value)
            if is_available:
                return _describe(getattr(owner.value, node.attr, None))
        if node.attr == "map" and _adds_steps(owner):
            return _Task(list)
        return _derived([owner])

    def _comprehension(
        self, node: ast.ListComp | ast.SetComp | ast.GeneratorExp | ast.DictComp, names: _Names
    ) -> _Known:
        for generator in node.generators:
            self._assign_item(generator.target, generator.iter, names)
            self._block(generator.ifs, names)
        if isinstance(node, ast.DictComp):
            return _derived([self._expression(it, names) for it in (node.key, node.value)])
        return _collection_of(self._expression(node.elt, names))

    def _call(self, node: ast.Call, names: _Names) -> _Known:
        arguments = self._arguments(node, names)
        if isinstance(node.func, ast.Attribute) and node.func.attr == "options":
            owner = self._expression(node.func.value, names)
            return owner if _adds_steps(owner) else None

        callee = self._expression(node.func, names)
        is_method = isinstance(node.func, ast.Attribute) and node.func.attr in FUTURE_METHODS
        if is_method and _derived([callee]):
            return None
        if isinstance(callee, _Task):
            return _Reference(callee.result)
        if isinstance(callee, (ast.FunctionDef, ast.Lambda)):
            return _Checker(self._function, callee, self._search).run(arguments, names)
        if not isinstance(callee, _Object):
            if isinstance(node.func, ast.Attribute) and _derived(arguments.values()):
                self._mark_container(node.func.value, names)
            return _derived([callee, *arguments.values()])
        if _is_one_of(callee, isinstance, type, callable, hasattr):
            self._check_inspection(node, callee, arguments.positional)
            return None
        if _is_one_of(callee, dagmar.cond, dagmar.catch):
            self._check_branches(arguments, names)
            self._check_eager_branches(node, names)
        return _call_object(callee, arguments, self._search)

    def _check_branches(self, arguments: _Arguments, names: _Names) -> None:
        """Before Python 3.11, `check` cannot find the source of lambdas that share a line."""
        if sys.version_info < (3, 11):
            for branch in (*arguments.positional, *arguments.keywords.values()):
                if isinstance(branch, ast.Lambda):
                    _Checker(self._function, branch, self._search).run(_Arguments([], {}), names)

    def _arguments(self, node: ast.Call, names: _Names) -> _Arguments:
        positional = [self._expression(argument, names) for argument in node.args]
        keywords = {it.arg or "**": self._expression(it.value, names) for it in node.keywords}
        for index, argument in enumerate(node.args):
            if isinstance(argument, ast.Starred):
                return _Arguments(positional[:index], keywords, positional[index:])
        return _Arguments(positional, keywords)

    # The tests

    def _check_identity(self, node: ast.Compare, operands: list[_Known]) -> None:
        sides = [node.left, *node.comparators]
        for index, operator in enumerate(node.ops):
            if not isinstance(operator, (ast.Is, ast.IsNot)):
                continue
            for own, other in ((index, index + 1), (index + 1, index)):
                # A coroutine may ask which of its calls `asyncio.wait` has returned.
                is_coroutine = isinstance(self._definition, ast.AsyncFunctionDef)
                if is_coroutine and not isinstance(operands[other], _Object):
                    continue
                known = operands[own]
                if isinstance(known, _Reference) and _may_be(known, operands[other]):
                    test = _equality(sides[own], operator, sides[other])
                    self._refuse(node, sides[own], _branch_advice(test, known))
                if isinstance(known, _Derived) and _is_tested_value(operands[other]):
                    test = _equality(sides[own], operator, sides[other])
                    self._refuse_derived(node, sides[own], test)

    def _check_inspection(self, node: ast.Call, callee: _Object, arguments: list[_Known]) -> None:
        if not arguments or not isinstance(arguments[0], _Reference):
            return
        if callee.value is not isinstance or _may_be_instance(arguments[0], arguments[-1]):
            self._refuse(node, node.args[0], _IN_A_TASK)

    def _check_match(self, node: ast.AST, names: _Names) -> None:
        for subject in syntax.matched_expressions(node):
            if isinstance(known := self._expression(subject, names), _Reference):
                advice = _branch_advice(f"{ast.unparse(subject)} == ...", known)
                self._refuse(node, subject, advice)
            if isinstance(known, _Derived) and syntax.has_boolean_pattern(node):
                self._refuse_derived(node, subject, f"{ast.unparse(subject)} == ...")

    def _check_eager_branches(self, node: ast.Call, names: _Names) -> None:
        """Python evaluates an argument first, so its steps would be outside of the branch."""
        named = [it.value for it in node.keywords if it.arg not in ("condition", "attempt")]
        for branch in (*node.args[1:], *named):
            calls = [it for it in syntax.walk([branch]) if isinstance(it, ast.Call)]
            if any(_adds_steps(self._expression(call.func, names)) for call in calls):
                problem = (
                    f"would run even if `{ast.unparse(node.func)}` takes the other branch;"
                    f" write `lambda: {ast.unparse(branch)}`"
                )
                self._raise(branch, branch, problem)

    def _check_early_return(self, node: ast.AST, names: _Names) -> None:
        """Python runs the block of `dg.when` in any case, and so never gets to what follows."""
        if not (isinstance(node, ast.With) and isinstance(node.body[-1], ast.Return)):
            return
        for item in node.items:
            call = item.context_expr
            callee = self._expression(call.func, names) if isinstance(call, ast.Call) else None
            if _is_one_of(callee, dagmar.when):
                problem = (
                    "ends the function even if the condition of `dg.when` is false; write"
                    f" `return {CONDITIONAL}`, or use `if` in a function with `@dg.dynamic`"
                )
                self._raise(node.body[-1], call, problem)

    def _refuse(self, test: ast.AST, reference: ast.expr, advice: str) -> None:
        reason = f"`{ast.unparse(reference)}` has no value until the pipeline runs"
        self._raise(test, reference, f"tests a reference, because {reason}; {advice}")

    def _refuse_derived(self, test: ast.AST, value: ast.expr, equality: str) -> None:
        problem = (
            "may test a reference, which has no value until the pipeline runs; write"
            f" `{equality}`, which suits both a plain value and `dg.when` or `dg.cond`"
        )
        self._raise(test, value, problem)

    def _raise(self, test: ast.AST, reference: ast.expr, problem: str) -> None:
        """Raises from a frame at the user's line, like an error of the body itself."""
        if not self._search.is_reporting:
            return
        error = PipelineError(f"`{ast.unparse(test).splitlines()[0]}` {problem}")
        own = self._function.__code__
        code = compile("\n" * (reference.lineno - 1) + "raise error", own.co_filename, "exec")
        exec(code.replace(co_name=own.co_name), {"error": error})


def _narrows_type(asserted: ast.expr) -> bool:
    """Whether this is `value is not None`, which programs assert for their type checker."""
    if not (isinstance(asserted, ast.Compare) and isinstance(asserted.ops[0], ast.IsNot)):
        return False
    other = asserted.comparators[0]
    return isinstance(other, ast.Constant) and other.value is None


def _equality(left: ast.expr, identity: ast.cmpop, right: ast.expr) -> str:
    sign = "==" if isinstance(identity, ast.Is) else "!="
    return f"{ast.unparse(left)} {sign} {ast.unparse(right)}"


def _is_tested_value(other: _Known) -> bool:
    """Whether `x is other` asks for the value of `x`, and not whether or what it was assigned."""
    if isinstance(other, _Object):
        return isinstance(other.value, (bool, Enum))
    return other is None


def _branch_advice(test: str, reference: _Reference) -> str:
    conditional = f"dg.cond({test}, lambda: ..., lambda: ...)"
    advice = f"write `{conditional}` or `with dg.when({test}):`, or {_IN_A_TASK}"
    if reference.is_argument and reference.hint is Any and reference.default_type is None:
        advice += ". If its type rules that value out, annotate the type where it comes from"
    return advice


# Tests whose answer is right, because it is also false for the value


def _may_be(reference: _Reference, other: _Known) -> bool:
    if not reference.is_argument or not isinstance(other, _Object):
        return True
    cls = type(other.value)
    if cls is reference.default_type:
        return True
    # A bare object is a sentinel for a missing argument.
    return cls is not object and hints.is_assignable(cls, reference.hint)


def _may_be_instance(reference: _Reference, classes: _Known) -> bool:
    if not reference.is_argument or not isinstance(classes, _Object):
        return True
    tested = classes.value if type(classes.value) is tuple else (classes.value,)
    own = [reference.hint, reference.default_type or reference.hint]
    return not all(hints.are_disjoint(hint, cls) for hint in own for cls in tested)


# What is known about values


def _describe(value: Any) -> _Known:
    # Unlike `isinstance`, this does not evaluate a lazy proxy.
    cls = type(value)
    if cls is Reference:
        node = value._node
        default_type = node.default_type if isinstance(node, Variable) else None
        return _Reference(value._hint, default_type, is_argument=True)
    if issubclass(cls, TaskFunction):
        return _task_of(value.function)
    return _Object(value)


def _task_of(function: Any) -> _Task:
    function = function.__call__ if isinstance(function, type) else function
    return _Task(_result_hint(function)) if isinstance(function, FunctionType) else _Task()


@lru_cache(maxsize=256)
def _result_hint(function: FunctionType) -> Any:
    return signature_of(function).return_annotation


def _is_one_of(known: _Known, *values: object) -> bool:
    return isinstance(known, _Object) and any(known.value is value for value in values)


def _adds_steps(known: _Known) -> bool:
    if not isinstance(known, _Object):
        return isinstance(known, _Task)
    return (
        _is_script(known)
        or type(known.value) is PipelineFunction
        or bool(class_of_task(known.value))
    )


def _is_plain_data(known: _Known) -> bool:
    if not isinstance(known, _Object):
        return known is None
    return not (callable(known.value) or issubclass(type(known.value), ModuleType))


def _is_script(known: _Object) -> bool:
    return isinstance(known.value, (type(dagmar.shell), type(dagmar.notebook)))


def _call_object(callee: _Object, arguments: _Arguments, search: _Search) -> _Known:
    value = callee.value
    first = next(iter(arguments.positional), None)
    if cls := class_of_task(value):
        return _task_of(cls)
    if isinstance(value, PipelineFunction) and isinstance(value.function, FunctionType):
        # It is checked when it is called, with the exact types of its arguments.
        return _check_function(value.function, arguments, replace(search, is_reporting=False))
    if isinstance(value, FunctionType) and search.follows(value):
        return _check_function(value, arguments, search)
    if _is_one_of(callee, dagmar.approval, dagmar.failures, dagmar.format):
        return _Reference(_result_hint(value))
    if _is_one_of(callee, dagmar.catch, dagmar.loop) or _is_script(callee):
        return _Reference()
    if value is dagmar.cond and isinstance(first, _Reference):
        return _Reference()
    # Whatever is given a task may call it, as `map` does.
    if any(isinstance(argument, _Task) for argument in arguments.values()):
        return _Derived()
    return _derived(arguments.values())


def _combined(node: ast.expr, operands: list[_Known]) -> _Known:
    """The value of an expression, from those of its parts."""
    if isinstance(node, ast.IfExp):
        return _common(operands[1:])
    if isinstance(node, ast.Subscript):
        return _subscript(node, operands[0], operands[1])
    if isinstance(node, ast.Tuple):
        objects = tuple(it.value for it in operands if isinstance(it, _Object))
        if len(objects) == len(operands):
            return _Object(objects)
    if isinstance(node, (ast.List, ast.Tuple)):
        return _collection_of(_common(operands))
    if isinstance(node, ast.Compare) and isinstance(node.ops[0], (ast.Is, ast.IsNot)):
        return None
    if not any(isinstance(operand, _Reference) for operand in operands):
        return _derived(operands)
    if isinstance(node, ast.UnaryOp):
        return operands[0]
    if isinstance(node, ast.BinOp):
        return _Reference(hints.operation("add", _hint(operands[0]), _hint(operands[1])))
    if isinstance(node, ast.Compare):
        return _Reference(hints.operation("eq", _hint(operands[0]), _hint(operands[1])))
    return _Derived()


def _subscript(node: ast.Subscript, owner: _Known, key: _Known) -> _Known:
    if isinstance(node.slice, ast.Slice):
        return owner if isinstance(owner, (_Reference, _References, _Derived)) else None
    if isinstance(owner, _Reference) and isinstance(key, _Object):
        with suppress(PipelineError):
            return _Reference(hints.subscript(owner.hint, key.value))
    return _item(owner)


def _hint(known: _Known) -> Any:
    if isinstance(known, _Object):
        return type(known.value)
    return known.hint if isinstance(known, _Reference) else Any


def _item(collection: _Known) -> _Known:
    if isinstance(collection, _Reference):
        return _Reference(hints.item(collection.hint))
    return collection.item if isinstance(collection, _References) else _derived([collection])


def _collection_of(item: _Known) -> _Known:
    return _References(item) if isinstance(item, _Reference) else _derived([item])


def _derived(sources: Iterable[_Known]) -> _Known:
    """What is known about a value that is made from these in an unknown way."""
    has_reference = any(isinstance(it, (_Reference, _References, _Derived)) for it in sources)
    return _Derived() if has_reference else None


def _common(alternatives: Sequence[_Known]) -> _Known:
    """What is known about a value that is one of these."""
    if not alternatives:
        return None
    if all(known == alternatives[0] for known in alternatives):
        return alternatives[0]
    references = [known for known in alternatives if isinstance(known, _Reference)]
    if len(references) < len(alternatives):
        return _derived(alternatives)
    types = [it.hint for it in references] + [
        it.default_type for it in references if it.default_type
    ]
    return _Reference(hints.union_of(types), is_argument=any(it.is_argument for it in references))


# Names


def _assigned_pairs(target: ast.expr, value: ast.expr) -> list[tuple[ast.expr, ast.expr]]:
    """Splits `a, b = x, y`."""
    if not (isinstance(target, ast.Tuple) and isinstance(value, ast.Tuple)):
        return [(target, value)]
    if any(isinstance(part, ast.Starred) for part in (*target.elts, *value.elts)):
        return [(target, value)]
    return list(zip(target.elts, value.elts))


def _assign(target: ast.expr, known: _Known, names: _Names) -> None:
    if isinstance(target, ast.Name):
        names[target.id] = known
    elif isinstance(target, (ast.Tuple, ast.List)):
        elements = hints.elements(known.hint) if isinstance(known, _Reference) else None
        for index, part in enumerate(target.elts):
            if elements and len(elements) == len(target.elts):
                _assign(part, _Reference(elements[index]), names)
            else:
                _assign(part, _item(known), names)
    elif isinstance(target, ast.Starred):
        _assign(target.value, _derived([known]), names)
    else:
        _forget(target, names)


def _merge(inside: _Names, names: _Names) -> None:
    """Adds the assignments of a block that may not have run."""
    for name, known in inside.maps[0].items():
        names[name] = _common([names.get(name), known])


def _forget(node: ast.AST, names: _Names) -> None:
    names.update(dict.fromkeys(_bound_names(node)))


@lru_cache(maxsize=1024)
def _bound_names(root: ast.AST) -> set[str]:
    """The names that a statement binds in the scope around it."""
    names = set()
    for node in syntax.walk([root], skip=(*syntax.FUNCTIONS, ast.comprehension)):
        if isinstance(node, ast.Name) and not isinstance(node.ctx, ast.Load):
            names.add(node.id)
        elif isinstance(node, ast.arg):
            names.add(node.arg)
        # Definitions, imports, exception handlers and patterns.
        names.update(getattr(node, key, "") for key in ("name", "asname", "rest"))
    return names


def _local_names(definition: syntax.Definition) -> set[str]:
    return {name for node in ast.iter_child_nodes(definition) for name in _bound_names(node)}


@lru_cache(maxsize=256)
def _nonlocal_names(definition: syntax.Definition) -> set[str]:
    """The names that another function can assign at any time."""
    statements = [node for node in ast.walk(definition) if isinstance(node, ast.Nonlocal)]
    return {name for statement in statements for name in statement.names}
