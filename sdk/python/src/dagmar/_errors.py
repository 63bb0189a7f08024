"""The errors that programs with pipelines can catch."""


class Error(Exception):
    """A command of Dagmar that was refused."""

    __module__ = "dagmar"


class PipelineError(Error, ValueError, TypeError):
    """Mistakes in a pipeline or in its parameters. Nothing was submitted.

    Programs can also catch this as a ValueError or as a TypeError.
    """

    __module__ = "dagmar"
