"""Variables in which well-known modules store the working directory when they are imported.

A child gives them the values that its own import would have. That is right only for a variable
from which the import derives nothing else, so any other one stays a hazard.
"""

from __future__ import annotations

import os
import sys

#: By module and variable: the path below the working directory.
KNOWN: dict[tuple[str, str], tuple[str, ...]] = {
    ("coverage.files", "RELATIVE_DIR"): ("",),
    ("multiprocess.process", "ORIGINAL_DIR"): (),
    ("multiprocessing.process", "ORIGINAL_DIR"): (),
    ("rich", "_IMPORT_CWD"): (),
    ("torch._dynamo.config", "debug_dir_root"): ("torch_compile_debug",),
    ("transformers.utils.auto_docstring", "PATH_TO_TRANSFORMERS"): ("src", "transformers"),
}

#: By module: an environment variable that it uses instead of the working directory.
_OVERRIDES = {"torch._dynamo.config": "TORCH_COMPILE_DEBUG_DIR"}


def update() -> None:
    for (name, variable), below in KNOWN.items():
        module = sys.modules.get(name)
        stored = getattr(module, variable, None)
        if stored and _OVERRIDES.get(name, "") not in os.environ:
            setattr(module, variable, type(stored)(os.path.join(os.getcwd(), *below)))
