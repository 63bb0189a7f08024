"""Wraps the functions of the example, so that the scenario can count them and hold them."""

import functools
import subprocess
from collections.abc import Callable


def before(function: Callable, command: str) -> Callable:
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        subprocess.run(command, shell=True, check=True)
        return function(*args, **kwargs)

    return wrapper


def after_two_items(generator: Callable, command: str) -> Callable:
    @functools.wraps(generator)
    def wrapper(*args, **kwargs):
        for count, item in enumerate(generator(*args, **kwargs), start=1):
            yield item
            if count == 2:
                subprocess.run(command, shell=True, check=True)

    return wrapper
