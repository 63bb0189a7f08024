"""The entry point of a process that a step starts as `sys.argv[0]`. See `relaunch`."""

import os
import sys

if __name__ == "__main__":
    # As in `main.py`.
    _package = os.path.dirname(os.path.realpath(__file__))
    sys.path[:] = [path for path in sys.path if os.path.realpath(path) != _package]
    sys.path.insert(0, os.path.dirname(os.path.dirname(os.path.dirname(__file__))))

    from dagmar.runtime.relaunch import main

    main()
elif __name__ == "__mp_main__":
    from dagmar.runtime import stacks, tracing

    stacks.install()
    tracing.set_up_process()
