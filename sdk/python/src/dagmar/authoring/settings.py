"""Refuses module-level settings that have another value in a step than in the running script.

A step imports the module of its task, without a command line and not as `__main__`.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from importlib.util import resolve_name
from typing import Any

from dagmar.authoring import locations, syntax
from dagmar.authoring.changed_globals import GlobalUses
from dagmar.authoring.tasks import TaskFunction
from dagmar.errors import PipelineError
from dagmar.runtime.command_line import READ_DURING_IMPORT

_MAIN_TESTS = ("__name__ == '__main__'", "'__main__' == __name__")


class SettingsCheck:
    """Checks the tasks of one graph that steps will import."""

    def __init__(self, body: Any) -> None:
        self._checked_modules: set[str] = set()
        self._caller = GlobalUses(body, follows_tasks=False)
        if locations.main_script():
            namespace = vars(sys.modules["__main__"])
            self._caller.add_block(_main_block(namespace["__file__"]), namespace)

    def check(self, task: TaskFunction[..., Any]) -> None:
        if locations.main_script() and len(sys.argv) > 1:
            _check_command_line(task.function.__module__, self._checked_modules)
        self._caller.check_call(task)


def _main_block(file: str) -> list[ast.stmt]:
    tree = syntax.parse(file, if_contains="__main__")
    statements = []
    for block in tree.body if tree else ():
        if isinstance(block, ast.If) and _is_main_test(block.test):
            statements += block.body
    return statements


def _is_main_test(test: ast.expr) -> bool:
    if isinstance(test, ast.BoolOp) and isinstance(test.op, ast.And):
        return any(map(_is_main_test, test.values))
    return ast.unparse(test) in _MAIN_TESTS


def _check_command_line(name: str, checked: set[str]) -> None:
    """A step refuses `sys.argv[1]` itself, but cannot know whether `len(sys.argv)` was larger."""
    module = sys.modules.get(name)
    file = getattr(module, "__file__", None) or ""
    if name in checked or not file.endswith(".py") or not locations.is_project_code(file):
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
