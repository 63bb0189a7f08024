"""Says what to write if a task fails because a step differs from the program that starts it."""

from __future__ import annotations

import os

from dagmar.runtime.plain_calls import PlainCall

#: How PyTorch words the errors of a process that sees no GPU.
_NO_GPU_ERRORS = ("deserialize object on a CUDA device", "No CUDA GPUs", "no NVIDIA driver")


def for_failure(error: BaseException) -> str:
    """Empty if there is nothing to add to the traceback."""
    if isinstance(error, FileNotFoundError) and "DAGMAR_ON_CLUSTER" in os.environ:
        return (
            "on a cluster, a step has only the files of the project that Git does not ignore."
            " Pass other data as a `dg.File` or `dg.Dir` parameter, and what a task writes with"
            " `return dg.File(path)`"
        )
    if _lacks_gpu(error):
        return (
            "on a cluster, a step sees only the GPUs that it requests. Add `gpus=1` to this task,"
            " or let the task that returns a model move it with `model.cpu()` first"
        )
    asks_for_result = isinstance(error, AttributeError) and getattr(error, "name", "") == "result"
    if asks_for_result and PlainCall.has_happened():
        return (
            "in a `@dg.task`, the call of another task returns its value, so remove `.result()`."
            " To make such calls steps, give the calling function `@dg.dynamic` instead"
        )
    return ""


def _lacks_gpu(error: BaseException) -> bool:
    if "DAGMAR_ON_CLUSTER" not in os.environ or os.environ.get("CUDA_VISIBLE_DEVICES"):
        return False
    return isinstance(error, RuntimeError) and any(text in str(error) for text in _NO_GPU_ERRORS)
