import os

import pytest


def test_capture(capfd):
    os.system("echo hello")
    assert capfd.readouterr().out == "hello\n"


def test_assertions_are_rewritten():
    with pytest.raises(AssertionError, match="3 == 4"):
        assert len("abc") == 4
