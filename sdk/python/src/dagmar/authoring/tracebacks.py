"""Makes the errors of a pipeline's body point at the user's line."""

from __future__ import annotations

from collections.abc import Callable
from types import TracebackType
from typing import TypeVar

from dagmar.authoring import locations
from dagmar.authoring.graph import Builder
from dagmar.authoring.references import Reference, ValueNeededError
from dagmar.errors import CallFailed, PipelineError

T = TypeVar("T")


def build(builder: Builder, work: Callable[[], T], definition: str) -> T:
    """Runs `work` under a builder. Errors outside of the user's code get the line `definition`."""
    try:
        with builder.activate():
            result = work()
    except Exception as error:
        # Once a function has waited, a `ValueError` is more likely that of a call than a misuse.
        if builder.has_waited and not isinstance(error, PipelineError):
            raise
        # The error of a nested function already names its line, and must stay a `CallFailed`.
        if isinstance(error, CallFailed):
            raise
        located = _locate(error, definition)
        if located is None:
            raise
    else:
        builder.check_handlers()
        return result
    # Outside of the handler, so that the original traceback is not printed as well.
    raise located


def _locate(error: Exception, definition: str) -> PipelineError | None:
    entries, entry = [], error.__traceback__
    while entry is not None:
        entries.append(entry)
        entry = entry.tb_next
    is_ours = isinstance(error, PipelineError)
    # Libraries reject a reference like any other object of the wrong type.
    is_misuse = isinstance(error, ValueNeededError if is_ours else (TypeError, ValueError))
    advice = _advice(entries) if is_misuse else ""
    if not is_ours and not advice:
        return None
    own = [it for it in entries if locations.is_user_code(it.tb_frame.f_code.co_filename)]
    line, trace = definition, None
    if own:
        line = locations.line(own[-1].tb_frame.f_code.co_filename, own[-1].tb_lineno)
    for entry in reversed(own):
        trace = TracebackType(trace, entry.tb_frame, entry.tb_lasti, entry.tb_lineno)
    message = str(error) if is_ours else f"{type(error).__name__}: {error}"
    return PipelineError(f"{line}: {message}{advice}").with_traceback(trace)


def _advice(entries: list[TracebackType]) -> str:
    """Names the plain function to which the body of a pipeline has passed a reference."""
    frames = [entry.tb_frame for entry in entries]
    starts = [index for index, it in enumerate(frames) if it.f_code is Builder.trace.__code__]
    below_body = frames[starts[-1] + 2 :] if starts else []
    # Comprehensions have frames of their own.
    callee = next((it for it in below_body if not it.f_code.co_name.startswith("<")), None)
    if callee is None or locations.is_sdk_code(callee.f_code.co_filename):
        return ""
    if not any(map(_has_reference, callee.f_locals.values())):
        return ""
    name = callee.f_code.co_name
    if locations.is_user_code(callee.f_code.co_filename):
        return f"\n`{name}` was called with a reference; add `@dg.task` to run it as a step"
    return f"\n`{name}` was called with a reference; move the call into a function with `@dg.task`"


def _has_reference(value: object) -> bool:
    if type(value) is dict:
        value = list(value.values())
    items = value if isinstance(value, (list, tuple)) else [value]
    return any(isinstance(item, Reference) for item in items)
