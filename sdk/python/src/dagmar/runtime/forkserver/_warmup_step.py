"""The step that `warmup` runs. It is imported as a top-level module, like a user's."""


def double(number: int = 1) -> int:
    return number * 2
