"""The module that `import magnus` and `import runnable` resolve to inside a step."""

from __future__ import annotations

import importlib.abc
import importlib.machinery
import sys
import types

import dagmar

#: Classes, and functions with an underscore. Short names such as `json` would shadow the user's.
__all__ = [name for name in dagmar.__all__ if "_" in name or name[0].isupper()]


def __getattr__(name: str) -> object:
    """Returns a placeholder for unknown names, which modules import next to their functions."""
    if name.startswith("_"):
        raise AttributeError(name)
    if name in dagmar.__all__:
        return getattr(dagmar, name)
    return type(name, (_Placeholder,), {})


class _Placeholder:
    """A pipeline definition class that a step can import but not instantiate."""

    def __init__(self, *_: object, **__: object) -> None:
        name = type(self).__name__
        raise RuntimeError(f"`{name}` defines a pipeline and cannot be used inside a step")


class _AliasFinder(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    def __init__(self, names: list[str]) -> None:
        self._names = names

    def find_spec(
        self, name: str, path: object = None, target: object = None
    ) -> importlib.machinery.ModuleSpec | None:
        return importlib.machinery.ModuleSpec(name, self) if name in self._names else None

    def create_module(self, spec: importlib.machinery.ModuleSpec) -> types.ModuleType:
        return sys.modules[__name__]

    def exec_module(self, module: types.ModuleType) -> None:
        """Does nothing: the module already ran under its own name."""


def install_aliases(names: list[str]) -> None:
    """Makes this module importable under `names`, even if packages of those names exist."""
    sys.meta_path.insert(0, _AliasFinder(names))
