"""Runs before Python lists the rest of `PYTHONPATH` for its first import, which is `encodings`."""

import sys

try:
    __import__("_dagmar_imports").install()
except Exception:
    # Without the hooks a step only has more inputs.
    pass

# Python 2 clears the globals of a module that is no longer referenced.
_SELF, _PATH = sys.modules.pop(__name__), sys.path[:]
sys.path[:] = [entry for entry in _PATH if entry != __file__.rpartition("/")[0]]
try:
    __import__(__name__)
finally:
    sys.path[:] = _PATH
