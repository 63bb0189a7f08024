"""Provides `magnus` and `runnable` to scripts in a step, unless the real package is installed.

The worker installs this file under both names, next to the `dagmar` package.
"""

import importlib.util
import os
import sys
from importlib.machinery import PathFinder

_HERE = os.path.dirname(os.path.abspath(__file__))
_OTHER_PATHS = [path for path in sys.path if os.path.abspath(path) != _HERE]
_SPEC = PathFinder.find_spec(__name__, _OTHER_PATHS)

if _SPEC is None:
    sys.modules[__name__] = importlib.import_module("dagmar.compat.aliases")
else:
    # This directory precedes site-packages on the search path, so this file was found first.
    sys.modules[__name__] = importlib.util.module_from_spec(_SPEC)
    if _SPEC.loader is not None:
        _SPEC.loader.exec_module(sys.modules[__name__])
