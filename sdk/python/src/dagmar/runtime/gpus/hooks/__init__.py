"""On `PYTHONPATH` in a step that has a share of a GPU, or none of those of its worker.

Any program of the step may load these modules, so they need only Python 3.6.
"""
