"""Functions that a step cannot import."""


def wrap(function: object) -> object:
    return function
