"""A mypy plugin that declares `map` and `options` on class tasks: `plugins = dagmar.mypy`.

mypy ignores what class decorators return. Nothing else needs the plugin.
"""

from __future__ import annotations

from collections.abc import Callable

from mypy.mro import calculate_mro
from mypy.nodes import TypeInfo
from mypy.plugin import ClassDefContext, Plugin
from mypy.types import Instance

_DECORATOR = "dagmar.authoring.tasks.task"
_METHODS = "dagmar.authoring.tasks.ClassTask"


class _Plugin(Plugin):
    def get_class_decorator_hook_2(self, fullname: str) -> Callable[[ClassDefContext], bool] | None:
        return _add_methods if fullname == _DECORATOR else None


def _add_methods(context: ClassDefContext) -> bool:
    info, methods = context.cls.info, context.api.lookup_fully_qualified(_METHODS).node
    if isinstance(methods, TypeInfo) and not info.has_base(_METHODS):
        bases = [base for base in info.bases if base.type.fullname != "builtins.object"]
        info.bases, info.mro = [*bases, Instance(methods, [])], []
        calculate_mro(info)
    return True


def plugin(version: str) -> type[Plugin]:
    return _Plugin
