"""Installs the hooks, leaves the search path, and runs the `sitecustomize` that it has hidden."""

import sys

if sys.hexversion >= 0x03060000:
    __import__("_dagmar_gpus").install()

sys.path[:] = [entry for entry in sys.path if entry != __file__.rpartition("/")[0]]
# Python 2 clears the globals of a module that is no longer referenced.
_SELF = sys.modules.pop(__name__)
# If there is no other one, `site` ignores the error as usual.
__import__(__name__)
