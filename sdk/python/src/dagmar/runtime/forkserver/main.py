"""The entry point of the fork server: `main.py KEY PROJECT WORKING_DIR [MODULE WARM...]`.

`KEY` only tells servers apart. `PROJECT` is empty if each step has its own copy of it. `MODULE` is
that of the steps' function, or empty, and the others are those that `warm` lists.
"""

import os
import sys

if __name__ == "__main__":
    # The workspace of a short step is soon renamed or removed, which makes `getcwd` fail.
    _directory = os.readlink("/proc/self/cwd").removesuffix(" (deleted)")
    _package = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [path for path in sys.path if path != _package]
    sys.path.insert(0, _package.rsplit(os.sep, 3)[0])

    if sys.dont_write_bytecode:
        from dagmar.runtime import bytecode

        bytecode.write_once()

    from dagmar.runtime import runner  # noqa: F401

    # A cold start also loads these before the project is on the search path.
    _baseline = set(sys.modules)

    from dagmar.runtime.forkserver.server import main

    main(_baseline, _directory)
elif __name__ == "__mp_main__":
    # `multiprocessing` has started a new interpreter, with the step's search path.
    from dagmar.runtime import stacks

    stacks.install()
