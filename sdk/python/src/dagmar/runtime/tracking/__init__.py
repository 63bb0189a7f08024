"""A plugin for MLflow's client. The steps of a run with a tracker have this on `PYTHONPATH`.

The worker adds the metadata through which MLflow finds the plugin when it is imported.
"""

from __future__ import annotations

import os
import sys


def set_up_process() -> None:
    """Activates the plugin in a fork, whose server has started without it."""
    directory = os.path.dirname(__file__)
    if directory not in sys.path:
        sys.path.append(directory)
    if "mlflow" in sys.modules:
        __import__("_dagmar_mlflow").register()
