"""The exceptions that pipeline programs can catch."""

# Controls other than tab and newline, line separators, and marks that reorder bidirectional text.
_CONTROLS = (
    *range(0x09),
    *range(0x0B, 0x20),
    *range(0x7F, 0xA0),
    *(0x061C, 0x200E, 0x200F),
    *range(0x2028, 0x202F),
    *range(0x2066, 0x206A),
)
_ESCAPES = {code: f"\\u{code:04x}" for code in _CONTROLS}


def printable(text: str) -> str:
    """Escapes what could control a terminal, since a message may quote anybody's run."""
    return text.translate(_ESCAPES)


class Error(Exception):
    """Dagmar rejected a request."""

    __module__ = "dagmar"

    def __str__(self) -> str:
        return printable(super().__str__())


class PipelineError(Error, ValueError, TypeError):
    """The pipeline or its parameters are invalid. Nothing was submitted.

    It is also a `ValueError` and a `TypeError`.
    """

    __module__ = "dagmar"


class CallFailed(Error):
    """A call that a dynamic function has waited for has failed.

    If its task raised an exception, this is also an instance of that exception's class. `step` is
    the path of the failed step. `is_unknown` is true if a step with `idempotent=False` was lost,
    and may have had its effect.
    """

    __module__ = "dagmar"

    step = ""
    is_unknown = False


class Cancelled(BaseException):
    """Raised in a step that is being stopped: by a cancel, a timeout or the end of its worker.

    Like `KeyboardInterrupt`, it passes `except Exception`. Catching it does not save the attempt.
    """

    __module__ = "dagmar"


class StepError(Exception):
    """Fails a step with a one-line message instead of a traceback."""
