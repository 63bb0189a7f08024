"""The exceptions that pipeline programs can catch."""


class Error(Exception):
    """Dagmar rejected a request."""

    __module__ = "dagmar"


class PipelineError(Error, ValueError, TypeError):
    """The pipeline or its parameters are invalid. Nothing was submitted.

    It is also a `ValueError` and a `TypeError`.
    """

    __module__ = "dagmar"


class Cancelled(BaseException):
    """Raised in a step that is being stopped: by a cancel, a timeout or the end of its worker.

    Like `KeyboardInterrupt`, it passes `except Exception`. Catching it does not save the attempt.
    """

    __module__ = "dagmar"


class StepError(Exception):
    """Fails a step with a one-line message instead of a traceback."""
