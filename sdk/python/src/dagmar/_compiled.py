"""Modules of the project that the parent has compiled, but not run: each fork runs them anew.

A fork would read the code from `__pycache__`, and compile it in each fresh copy of a project.
"""

import _imp
import os
import sys
import warnings
from importlib import _bootstrap, import_module, machinery
from itertools import takewhile
from types import ModuleType

#: The text and the code of each module, by its name.
_KNOWN = {}

#: The modules of finders that leave the files of a project to Python.
_PLAIN = ("_frozen_importlib", "_distutils_hack", "_virtualenv")

#: The number of path hooks if no package has added one: two of Python, and that of `offer`.
_HOOKS = 3


def offer(sources):
    """Compiles the texts of modules, for later imports that find the same text."""
    for name, source in sources.items():
        try:
            with warnings.catch_warnings():
                # Warnings belong in the output of the step.
                warnings.simplefilter("error")
                _KNOWN[name] = source, compile(source, name, "exec", dont_inherit=True)
        except Exception:
            # A step that needs the module tells what is wrong with it.
            pass
    hook = machinery.FileFinder.path_hook(
        (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
        (_loader, machinery.SOURCE_SUFFIXES),
        (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
    )
    # Python's own hook is the last one, and those of packages keep their turn.
    sys.path_hooks.insert(-1, hook)


def _loader(name, path):
    kind = _Loader if name in _KNOWN and _has_text(path, name) else machinery.SourceFileLoader
    return kind(name, path)


def _has_text(path, name):
    text = _KNOWN[name][0]
    try:
        file = os.open(path, os.O_RDONLY)
        try:
            return os.read(file, len(text) + 1) == text
        finally:
            os.close(file)
    except OSError:
        return False


class _Loader(machinery.SourceFileLoader):
    def get_code(self, fullname):
        code = _KNOWN[self.name][1]
        _imp._fix_co_filename(code, self.path)
        return code


class Shortcut:
    """Imports of the known files at the top of a project, without a search: the finders of Python
    cause a quarter of all that a short step costs."""

    def __init__(self):
        self._finders = sys.meta_path[:]
        first = takewhile(lambda finder: finder is not machinery.PathFinder, self._finders)
        is_plain = all(getattr(finder, "__module__", "") in _PLAIN for finder in first)
        is_plain = is_plain and len(sys.path_hooks) == _HOOKS and not sys.pycache_prefix
        self._prepared = {name: _prepare(name) for name in _KNOWN if is_plain and "." not in name}

    def import_module(self, name):
        """Does the same as `importlib.import_module`."""
        if name not in self._prepared or name in sys.modules or sys.meta_path != self._finders:
            return import_module(name)
        spec, lock, cached, stronger = self._prepared[name]
        folder = sys.path[0]
        path = f"{folder}/{name}.py"
        for entry in stronger:
            if os.access(folder + entry, os.F_OK):
                return import_module(name)
        if not _has_text(path, name):
            return import_module(name)
        module = sys.modules[name] = ModuleType(name)
        module.__package__, module.__loader__, module.__spec__ = "", spec.loader, spec
        module.__file__ = spec.origin = spec.loader.path = path
        module.__cached__ = spec._cached = folder + cached
        # Threads that import the module meanwhile wait for its end.
        lock.acquire()
        spec._initializing = True
        try:
            exec(spec.loader.get_code(name), module.__dict__)
        except BaseException:
            sys.modules.pop(name, None)
            raise
        finally:
            spec._initializing = False
            lock.release()
        return sys.modules[name]


def _prepare(name):
    """The spec and the lock of a module, and paths in its folder: that of its cache, and those
    which Python would prefer to its file."""
    spec = machinery.ModuleSpec(name, _Loader(name, ""), origin=f"./{name}.py")
    spec.has_location = True
    stronger = [f"/{name}{suffix}" for suffix in ["", *machinery.EXTENSION_SUFFIXES]]
    return spec, _bootstrap._get_module_lock(name), spec.cached[1:], stronger
