"""The step that the harness repeats until the fork server is ready."""

import importlib
import os
import sys


def is_forked():
    # What this step imports must not reach later ones.
    importlib.import_module(os.environ.get("LIBRARY", "idna"))
    return "forkserver" in sys.modules["__main__"].__file__
