"""Says what to write if a task fails because a step differs from the program that starts it."""

from __future__ import annotations

import os

from dagmar.runtime.plain_calls import PlainCall


def for_failure(error: BaseException) -> str:
    """Empty if there is nothing to add to the traceback."""
    if isinstance(error, FileNotFoundError) and "DAGMAR_ON_CLUSTER" in os.environ:
        return (
            "on a cluster, a step has only the files of the project that Git does not ignore."
            " Pass other data as a `dg.File` or `dg.Dir` parameter, and what a task writes with"
            " `return dg.File(path)`"
        )
    asks_for_result = isinstance(error, AttributeError) and getattr(error, "name", "") == "result"
    if asks_for_result and PlainCall.has_happened():
        return (
            "in a `@dg.task`, the call of another task returns its value, so remove `.result()`."
            " To make such calls steps, give the calling function `@dg.dynamic` instead"
        )
    return ""
