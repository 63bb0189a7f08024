"""Gives the pinned modules to each Python that a function starts. It has this on `PYTHONPATH`."""

import sys

_DIRECTORY = __file__.rpartition("/")[0]
sys.path[:] = [entry for entry in sys.path if entry != _DIRECTORY]
# Python 2 clears the globals of a module that is no longer referenced.
_SELF = sys.modules.pop(__name__)
try:
    # This runs the `sitecustomize` that was hidden. If there is none, `site` ignores the error.
    __import__(__name__)
finally:
    # The tracer's `sitecustomize` replaces all finders, so it must come first.
    if sys.hexversion >= 0x03060000:
        sys.path.insert(0, _DIRECTORY.rpartition("/")[0])
        try:
            __import__("_dagmar_pinned").install()
        finally:
            del sys.path[0]
