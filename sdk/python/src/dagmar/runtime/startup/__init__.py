"""Adapts every Python in a traced step to the tracer. Such a step has this on `PYTHONPATH`.

Any program of the step may load these modules, so they need only Python 3.6, import only built-in
modules, and leave an older Python as it is.
"""
