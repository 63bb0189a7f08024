"""Refuses module-level settings that have another value in a step than in the running script.

A step imports the module of its task, without a command line and not as `__main__`.
"""

from __future__ import annotations

import ast
import dis
import inspect
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from importlib.util import resolve_name
from types import CodeType, FunctionType
from typing import Any

from dagmar.authoring import locations, syntax
from dagmar.errors import PipelineError
from dagmar.runtime.command_line import READ_DURING_IMPORT

_MAIN_TESTS = ("__name__ == '__main__'", "'__main__' == __name__")
_SCOPES = (*syntax.FUNCTIONS, ast.ClassDef, ast.comprehension)


def check(name: str, function: Any, checked_modules: set[str]) -> None:
    """Checks a task that steps will import, and adds to the modules that need no second check."""
    if not locations.main_script():
        return
    if len(sys.argv) > 1:
        _check_command_line(function.__module__, checked_modules)
    if function.__module__ == "__main__":
        _check_globals(name, function)


def _is_main_test(test: ast.expr) -> bool:
    if isinstance(test, ast.BoolOp) and isinstance(test.op, ast.And):
        return any(map(_is_main_test, test.values))
    return ast.unparse(test) in _MAIN_TESTS


def _check_command_line(name: str, checked: set[str]) -> None:
    """A step refuses `sys.argv[1]` itself, but cannot know whether `len(sys.argv)` was larger."""
    module = sys.modules.get(name)
    file = getattr(module, "__file__", None) or ""
    if name in checked or not file.endswith(".py") or not locations.is_user_code(file):
        return
    checked.add(name)
    if (tree := syntax.parse(file, if_contains="import")) is None:
        return
    functions = {it.name: it for it in tree.body if isinstance(it, ast.FunctionDef)}
    imported = [name.rpartition(".")[0]]
    for node in _during_import(tree.body, functions):
        if isinstance(node, ast.Import):
            imported += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            with suppress(ImportError):
                package = getattr(module, "__package__", None)
                base = resolve_name("." * node.level + (node.module or ""), package)
                imported += [base, *(f"{base}.{alias.name}" for alias in node.names)]
        elif isinstance(node, ast.expr) and _is_argv(node, vars(module)):
            raise PipelineError(f"{locations.line(file, node.lineno)} {READ_DURING_IMPORT}")
    for other in imported:
        _check_command_line(other, checked)


def _during_import(
    nodes: Iterable[ast.AST], functions: dict[str, ast.FunctionDef]
) -> Iterator[ast.AST]:
    """The code that an import runs. It takes the functions that it calls out of `functions`."""
    for node in nodes:
        yield node
        children: Iterable[ast.AST] = ast.iter_child_nodes(node)
        if isinstance(node, ast.If) and _is_main_test(node.test):
            children = node.orelse
        elif isinstance(node, syntax.FUNCTIONS):
            children = [node.args, *getattr(node, "decorator_list", ())]
        elif isinstance(node, ast.Subscript) and getattr(node.slice, "value", None) == 0:
            # `sys.argv[0]` is not an argument.
            children = [] if isinstance(node.value, (ast.Name, ast.Attribute)) else children
        elif isinstance(node, ast.Call) and getattr(node.func, "id", "") in functions:
            children = [*children, *functions.pop(ast.unparse(node.func)).body]
        yield from _during_import(children, functions)


def _is_argv(node: ast.expr, namespace: dict[str, Any]) -> bool:
    if not isinstance(getattr(node, "ctx", None), ast.Load):
        return False
    if isinstance(node, ast.Attribute):
        return node.attr == "argv" and namespace.get(getattr(node.value, "id", "")) is sys
    return isinstance(node, ast.Name) and namespace.get(node.id) is sys.argv


def _check_globals(task: str, function: Any) -> None:
    namespace = vars(sys.modules["__main__"])
    file = namespace["__file__"]
    tree = syntax.parse(file, if_contains="__main__")
    assigned: dict[str, int] = {}
    for block in tree.body if tree else ():
        if isinstance(block, ast.If) and _is_main_test(block.test):
            for node in syntax.walk(block.body, skip=_SCOPES):
                if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
                    assigned.setdefault(node.id, node.lineno)
    for name in _globals_read(function, namespace, set()) if assigned else ():
        if name in assigned:
            raise PipelineError(
                f"`{task}` reads the global `{name}`, which {locations.line(file, assigned[name])}"
                ' assigns under `if __name__ == "__main__":`. Steps do not run that block, so they'
                " would not get this value. Make it a parameter of the task and of the pipeline,"
                " and pass it to `.run()`"
            )


def _globals_read(value: Any, namespace: dict[str, Any], seen: set[int]) -> Iterator[str]:
    """The globals that a function or class of the script reads, also through others in it."""
    if id(value) in seen:
        return
    seen.add(id(value))
    parts: list[Any] = []
    if isinstance(value, CodeType):
        instructions = dis.get_instructions(value)
        names = [it.argval for it in instructions if it.opname == "LOAD_GLOBAL"]
        yield from names
        parts = [it for it in value.co_consts if isinstance(it, CodeType)]
        parts += [namespace[name] for name in names if name in namespace]
    elif isinstance(value, type):
        if value.__module__ == "__main__":
            parts = [*vars(value).values(), *value.__bases__]
    elif isinstance(value, (staticmethod, classmethod)) or inspect.ismethod(value):
        parts = [value.__func__]
    elif isinstance(value, property):
        parts = [value.fget]
    elif callable(value):
        parts = [inspect.getattr_static(value, "__wrapped__", None)]
        if isinstance(value, FunctionType) and value.__globals__ is namespace:
            parts.append(value.__code__)
    for part in parts:
        yield from _globals_read(part, namespace, seen)
