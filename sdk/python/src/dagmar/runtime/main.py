"""The entry point of a Python step. See `runner.main` for the command line."""

import os
import sys

if __name__ == "__main__":
    # Python puts the script's directory on the search path; imports need that of `dagmar`.
    _package = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [path for path in sys.path if os.path.abspath(path or ".") != _package]
    sys.path.insert(0, os.path.dirname(os.path.dirname(_package)))

    if sys.dont_write_bytecode:
        from dagmar.runtime import bytecode

        bytecode.write_once()

    if os.environ.get("_DAGMAR_INLINE"):
        from dagmar.runtime.proxy import main
    elif "DAGMAR_CONCURRENCY" in os.environ and "DAGMAR_RESIDENT" in os.environ:
        from dagmar.runtime.concurrency.process import main
    elif "DAGMAR_SHORT_CALLS" in os.environ:
        from dagmar.runtime.short_calls.process import main
    elif "DAGMAR_RESIDENT" in os.environ:
        from dagmar.runtime.resident import main
    else:
        from dagmar.runtime.runner import main

    main()
elif __name__ == "__mp_main__":
    # `multiprocessing` has started a new interpreter, with the step's search path.
    from dagmar.runtime import stacks, tracing

    stacks.install()
    tracing.set_up_process()
