"""Writes the bytecode of the worker's SDK for an interpreter that has `PYTHONDONTWRITEBYTECODE`.

Many images set that variable, and each process would then compile the SDK again. It still applies
to the project and to installed packages.
"""

import os
import sys

from dagmar.runtime.libraries import PACKAGE_DIR


def write_once() -> None:
    """Call this before other threads run, and only if Python does not write bytecode itself."""
    # This module comes last, so its bytecode shows that the others have theirs.
    marker = __spec__.cached
    if not marker or os.path.exists(marker) or not os.access(os.path.dirname(marker), os.W_OK):
        return

    sources = []
    for directory, _, names in os.walk(PACKAGE_DIR):
        sources += [os.path.join(directory, name) for name in names if name.endswith(".py")]
    sources.sort(key=lambda source: source == __file__)

    # `compileall` would load many modules, whose names the project may use too.
    from importlib.machinery import SourceFileLoader

    sys.dont_write_bytecode = False
    try:
        for source in sources:
            SourceFileLoader("dagmar", source).get_code("dagmar")
    finally:
        sys.dont_write_bytecode = True
