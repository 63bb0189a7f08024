"""The entry point of a Python step. See `_runner.main` for the command line."""

import os
import sys

if __name__ == "__main__":
    # Python puts the script's directory on the search path; imports need its parent instead.
    _package = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [path for path in sys.path if os.path.abspath(path or ".") != _package]
    sys.path.insert(0, os.path.dirname(_package))

    from dagmar._runner import main

    main()
elif __name__ == "__mp_main__":
    # `multiprocessing` has started a new interpreter, with the step's search path.
    from dagmar import _snapshot, _tracing

    _snapshot.activate()
    if _tracing.IS_TRACED:
        _tracing.watch_items()
