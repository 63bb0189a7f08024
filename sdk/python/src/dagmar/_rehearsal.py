"""The function with which a parent rehearses the work of its forks."""


def double(number: int = 1):
    return number * 2
