"""A mypy plugin for class tasks and awaited calls: `plugins = dagmar.mypy_plugin`.

mypy ignores what class decorators return, so this declares `map` and `options` on class tasks.

A call of a task has the type of its value, so that it can be passed to other tasks. In a function
that waits, the call is also a future, and no type says both. It is a future where it is waited for
directly, and `Any` elsewhere in that function.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from mypy.mro import calculate_mro
from mypy.nodes import AwaitExpr, CallExpr, Expression, FuncItem, MemberExpr, TypeInfo
from mypy.plugin import ClassDefContext, MethodContext, Plugin
from mypy.server.subexpr import get_subexpressions
from mypy.types import AnyType, Instance, Type, TypeOfAny

_DECORATOR = "dagmar.authoring.tasks.task"
_METHODS = "dagmar.authoring.tasks.ClassTask"
_MAPPABLE = "dagmar.authoring.mappable.Mappable"
_FUTURE = "dagmar.authoring.mappable.Future"


class _Plugin(Plugin):
    def get_class_decorator_hook_2(self, fullname: str) -> Callable[[ClassDefContext], bool] | None:
        return _add_methods if fullname == _DECORATOR else None

    def get_method_hook(self, fullname: str) -> Callable[[MethodContext], Type] | None:
        owner, _, method = fullname.rpartition(".")
        symbol = self.lookup_fully_qualified(owner) if method in ("__call__", "map") else None
        is_task = symbol and isinstance(symbol.node, TypeInfo) and symbol.node.has_base(_MAPPABLE)
        return self._call_type if is_task else None

    def _call_type(self, context: MethodContext) -> Type:
        checker: Any = context.api
        functions = [it for it in checker.scope.stack if isinstance(it, FuncItem)]
        awaited = _awaited_expressions(functions[0]) if functions else []
        if not awaited:
            return context.default_return_type
        future = self.lookup_fully_qualified(_FUTURE)
        if context.context in awaited and future and isinstance(future.node, TypeInfo):
            return Instance(future.node, [context.default_return_type])
        return AnyType(TypeOfAny.special_form)


def _awaited_expressions(function: FuncItem) -> list[Expression]:
    awaited = []
    for expression in get_subexpressions(function):
        callee = expression.callee if isinstance(expression, CallExpr) else None
        if isinstance(expression, AwaitExpr):
            awaited.append(expression.expr)
        elif isinstance(callee, MemberExpr) and callee.name in ("result", "cancel"):
            awaited.append(callee.expr)
    return awaited


def _add_methods(context: ClassDefContext) -> bool:
    info, methods = context.cls.info, context.api.lookup_fully_qualified(_METHODS).node
    if isinstance(methods, TypeInfo) and not info.has_base(_METHODS):
        bases = [base for base in info.bases if base.type.fullname != "builtins.object"]
        info.bases, info.mro = [*bases, Instance(methods, [])], []
        calculate_mro(info)
    return True


def plugin(version: str) -> type[Plugin]:
    return _Plugin
