import pytest


def sign(number):
    if number < 0:
        return -1
    return 1


@pytest.mark.parametrize("number", [1, 2])
def test_sign(number):
    assert sign(number) == 1
