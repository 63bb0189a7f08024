"""Tests of a reference that Python would answer without asking it."""

from __future__ import annotations

import runpy
import textwrap
from pathlib import Path

import pytest

import dagmar as dg

PROGRAM = """
import enum, functools
import dagmar as dg

Mode = enum.Enum("Mode", "FULL QUICK")
MISSING = object()

@dg.task
def check(value=None) -> bool:
    return value is True

@dg.task
class Model:
    def __call__(self, value): ...

@dg.pipeline
def inner(value=MISSING):
    return check(0 if value is MISSING else value)

def choose(mode):
    return 1 if mode is Mode.FULL else 2

def or_default(value=None):
    if value is None or isinstance(value, (str, list)):
        return or_default(0)
    return value

def logged(function):
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))

@dg.pipeline
@logged
def flow(flag: bool, mode: Mode, count: int, anything=MISSING):
    check()
"""


def define(directory: Path, body: str) -> None:
    file = directory / "flow.py"
    file.write_text(PROGRAM + textwrap.indent(body, "    "))
    runpy.run_path(str(file))["flow"].define({}, inline=True)


@pytest.mark.parametrize(
    ("body", "test"),
    [
        ("if flag is True: pass", "flag is True"),
        ("assert False is not flag", "False is not flag"),
        ("check(choose(mode))", "mode is Mode.FULL"),
        ("anything is MISSING", "anything is MISSING"),
        ("isinstance(count, (str, int))", "isinstance(count, (str, int))"),
        ("isinstance(anything, int | str)", "isinstance(anything, int | str)"),
        ("type(count) == int", "type(count)"),
        ("count.__class__ is int", "count.__class__"),
        ("hasattr(anything, 'fit')", "hasattr(anything, 'fit')"),
        ("match flag:\n case True: pass", "match flag:"),
        ("match (1, count):\n case 1, int(): pass", "match (1, count):"),
        ("big, other = count > 1, 2\nbig is True", "big is True"),
        ("if (ok := check()) is True: pass", "(ok := check()) is True"),
        ("inner(1) is True", "inner(1) is True"),
        ("model = Model().options(cpus=1)\nmodel(1) is True", "model(1) is True"),
        ("ok = dg.catch(check, False)\nok is False", "ok is False"),
        ("oks = [check(n) for n in (1, 2)]\nall(ok is True for ok in oks)", "ok is True"),
        ("for n, ok in zip('a', [check()]): ok is True", "ok is True"),
        ("def local():\n return flag is True\nlocal()", "flag is True"),
        ("dg.cond(flag, lambda: check(), lambda: check(flag is False))", "flag is False"),
    ],
)
def test_a_test_of_a_reference_is_refused_at_its_line(tmp_path: Path, body: str, test: str) -> None:
    with pytest.raises(dg.PipelineError) as caught:
        define(tmp_path, body)
    lines = (PROGRAM + body).splitlines()
    line = next(number for number, text in enumerate(lines, 1) if test in text)
    assert f"flow.py:{line}: `{test}` tests a reference" in str(caught.value)


@pytest.mark.parametrize(
    "body",
    [
        "check(choose(Mode.FULL))",
        "inner(Model()(1))",
        "or_default(count + 1), or_default(check())",
        "flag = True\nflag is True",
        "type = check\ntype(flag)",
        "match 1, flag:\n case 1, other: check(other)",
        "dg.loop(check, flag, max_iterations=2)",
        "@dg.task\ndef local(value):\n return value is True\nlocal(flag)",
        "isinstance([check()], list)",
        "ok = None\nif dg: ok = check()\nif ok is not None: check(ok)",
        "last = MISSING\nfor n in (1, 2): last = check(n if last is MISSING else last)",
        "for kind, ok in zip(Mode, [check(), check()]): choose(kind)",
        "oks = {}\noks['a'] = check()\noks.get('b') is None, isinstance(oks, dict)",
        "oks = []\noks.append(check())\noks = [True]\noks[0] is True",
        "for name, ok in {'a': check()}.items():\n match name:\n  case 'a': check(ok)",
    ],
)
def test_a_test_with_the_right_answer_is_accepted(tmp_path: Path, body: str) -> None:
    define(tmp_path, body)


@pytest.mark.parametrize(
    "body",
    [
        "ok = None\nif dg: ok = check()\nok is True",
        "ok = None\nif dg: ok = check()\nmatch ok:\n case True: pass",
        "try: ok = check()\nexcept OSError: ok = None\nok is True",
        "ok = None\nfor n in (1, 2): ok = check(ok is True)",
        "ok = None\nwhile ok is None: ok = check(ok is True)",
        "for n, ok in enumerate([check()]): ok is True",
        "for pair in zip('a', [check()]): pair[1] is True",
        "oks = []\nfor n in (1, 2): oks.append(check(n))\nall(ok is True for ok in oks)",
        "oks = []\noks += [check()]\noks.pop() is False",
        "oks = {}\noks['a'] = check()\n[ok is True for ok in oks.values()]",
        "oks = {}\noks.setdefault('a', []).append(flag)\noks['a'][0] is True",
        "next(map(check, [1])) is True",
        "choose(**{'mode': mode})",
        "def first(*oks): return oks[0] is True\nfirst(flag)",
        "def each(): yield check()\nnext(each()) is True",
    ],
)
def test_whatever_is_made_from_a_reference_may_be_one(tmp_path: Path, body: str) -> None:
    with pytest.raises(dg.PipelineError, match=r"may test a reference.* == "):
        define(tmp_path, body)
