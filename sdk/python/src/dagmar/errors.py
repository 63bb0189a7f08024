"""The exceptions that pipeline programs can catch."""


class Error(Exception):
    """Dagmar rejected a request."""

    __module__ = "dagmar"


class PipelineError(Error, ValueError, TypeError):
    """The pipeline or its parameters are invalid. Nothing was submitted.

    It is also a `ValueError` and a `TypeError`.
    """

    __module__ = "dagmar"
