"""The API under the names of Magnus and runnable, for functions that were written for them."""

import importlib.abc
import importlib.machinery
import sys

import dagmar

#: The names of `from magnus import *`: classes, and functions with a `_`. Others, such as `json`,
#: would hide what the code means by them.
__all__ = [name for name in dagmar.__all__ if "_" in name or name[0].isupper()]


def __getattr__(name):
    """Stands in for the classes that define pipelines, which modules with functions import too."""
    if name.startswith("_"):
        raise AttributeError(name)
    if name in dagmar.__all__:
        return getattr(dagmar, name)
    return type(name, (_Definition,), {})


class _Definition:
    """A part of a pipeline's definition. Steps can import it, but not use it."""

    def __init__(self, *_, **__):
        name = type(self).__name__
        raise RuntimeError(f"`{name}` defines a pipeline; inside a step there is only its API")


class _Finder(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    def __init__(self, names):
        self._names = names

    def find_spec(self, name, path=None, target=None):
        return importlib.machinery.ModuleSpec(name, self) if name in self._names else None

    def create_module(self, spec):
        return sys.modules[__name__]

    def exec_module(self, module):
        """Does nothing: the module has run under its own name."""


def answer_to(names):
    """Makes this module importable under other names, also where a package of that name exists."""
    sys.meta_path.insert(0, _Finder(names))
