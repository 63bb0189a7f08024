"""The program from which steps are forked: `_warm.py FILE MODULE …`, with a socket as file 3."""

import os
import sys

if __name__ == "__main__":
    # The directory of a short step is soon renamed or removed, and `getcwd` then fails.
    _directory = os.readlink("/proc/self/cwd").removesuffix(" (deleted)")
    _here = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [path for path in sys.path if path != _here]
    sys.path.insert(0, os.path.dirname(_here))

    from dagmar import _function  # noqa: F401

    # So much is loaded also in a step that starts cold, before the folder of the project counts.
    _first = set(sys.modules)

    from dagmar._parent import main

    main(_first, _directory)
