"""Modules of the project that the parent has compiled, but not run: each fork runs them anew.

A fork would read the code from `__pycache__`, and compile it in each fresh copy of a project.
"""

import _imp
import sys
from importlib import machinery
from io import FileIO

#: The text and the code of each module, by its name.
_KNOWN = {}


def offer(sources):
    """Compiles the texts of modules, for later imports that find the same text."""
    for name, source in sources.items():
        try:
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
    if name in _KNOWN:
        try:
            with FileIO(path) as file:
                if file.readall() == _KNOWN[name][0]:
                    return _Loader(name, path)
        except OSError:
            pass
    return machinery.SourceFileLoader(name, path)


class _Loader(machinery.SourceFileLoader):
    def get_code(self, fullname):
        code = _KNOWN[self.name][1]
        _imp._fix_co_filename(code, self.path)
        return code
