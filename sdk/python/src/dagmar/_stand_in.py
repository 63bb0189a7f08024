"""Stands in for `magnus` or `runnable` in scripts of steps, unless the real package is installed.

The worker puts this text beside the package `dagmar`, under both names.
"""

import importlib.util
import os
import sys
from importlib.machinery import PathFinder

_HERE = os.path.dirname(os.path.abspath(__file__))
_OTHERS = [path for path in sys.path if os.path.abspath(path) != _HERE]
_SPEC = PathFinder.find_spec(__name__, _OTHERS)

if _SPEC is None:
    sys.modules[__name__] = importlib.import_module("dagmar._ancestors")
else:
    # This folder comes before those of installed packages, so it has found this file first.
    sys.modules[__name__] = importlib.util.module_from_spec(_SPEC)
    _SPEC.loader.exec_module(sys.modules[__name__])
