"""Adapts every Python in a step to the tracer, and to the pinned modules of its run.

A traced step has this on `PYTHONPATH`, and a function with pinned modules has `children` there.

Any program of the step may load these modules, so they need only Python 3.6, import only built-in
modules, and leave an older Python as it is.
"""
