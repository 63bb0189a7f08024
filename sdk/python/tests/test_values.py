"""Values arrive as they were returned."""

from __future__ import annotations

import dataclasses
import os
import runpy
from pathlib import Path
from typing import Any

import numpy
import pytest

from dagmar.runtime import values, views
from harness import FIXTURES, Project

PYTHON = "command_type: python, command"


def test_every_value_round_trips(project: Project) -> None:
    project.copy_fixture("values")
    count = len(runpy.run_path(str(FIXTURES / "values/exact.py"))["samples"]())
    names = ", ".join(f"v{index}" for index in range(count))
    project.run(f"""
        steps:
          make: {{{PYTHON}: exact.make, returns: [{names}]}}
          check: {{{PYTHON}: exact.check_all, needs: [make]}}
          items: {{{PYTHON}: exact.samples, returns: [{{name: values, type: list}}]}}
          check_items: {{{PYTHON}: exact.check, needs: [items]}}
          count: {{{PYTHON}: exact.count, returns: [value]}}
          show: {{{PYTHON}: exact.show, needs: [count]}}
    """)
    assert project.logs("check") == project.logs("check_items") == f"{count}\n"
    assert project.logs("show") == "[(1,), (2,)]\n"


def test_reducers_and_the_step_api_keep_values(project: Project) -> None:
    steps = """
        import dagmar
        def pair(i): return (i, {i: b""})
        def store():
            dagmar.set_parameter(small={1: (2,)}, large=bytes(5000))
            print(dagmar.get_parameter("small"), len(dagmar.get_parameter("large")))
        def show(pair, small): print(pair, small, len(dagmar.get_parameter("large")))
    """
    project.write("steps.py", steps)
    project.run(f"""
        steps:
          each:
            type: map
            matrix: {{i: [1, 2]}}
            reducer: max
            branch: {{steps: {{pair: {{{PYTHON}: steps.pair, returns: [pair]}}}}}}
          store: {{{PYTHON}: steps.store}}
          show: {{{PYTHON}: steps.show, needs: [each, store]}}
    """)
    assert project.logs("store") == "{1: (2,)} 5000\n"
    assert project.logs("show") == "(2, {2: b''}) {1: (2,)} 5000\n"


@pytest.mark.parametrize("converts", [False, True])
def test_dictionaries_become_parameters_only_on_request(project: Project, converts: bool) -> None:
    project.write("steps.py", "def make(): return {'rows': 3}")
    project.run(f"""
        {"convert_values: true" if converts else ""}
        steps:
          make: {{{PYTHON}: steps.make}}
          show: {{needs: [make], command: echo "$rows."}}
    """)
    assert project.logs("show") == ("3.\n" if converts else ".\n")
    assert ("is dropped" in project.logs("make")) is not converts


def test_class_gets_its_arguments_by_name(project: Project) -> None:
    steps = """
        import datetime
        class Report:
            def __init__(self, day: datetime.date): self.day = day
            def __call__(self, count: str): print(self.day.year, repr(count))
    """
    project.write("steps.py", steps)
    project.run(
        f"steps: {{a: {{{PYTHON}: steps.Report}}}}", "-p", "day=2024-01-02", "-p", "count=3"
    )
    assert project.logs("a") == "2024 '3'\n"


@dataclasses.dataclass
class Trial:
    score: Any
    model: object


@pytest.mark.parametrize(
    ("value", "view"),
    [
        (Trial(numpy.float32(0.5), object()), {"score": 0.5, "model": "<object>"}),
        ({1: (numpy.bool_(True), float("nan"))}, {"1": [True, "NaN"]}),
        ({"a": numpy.arange(2), "b": numpy.zeros(10**6)}, {"a": [0, 1], "b": "<ndarray>"}),
        ([("x" * 100,)] * 100, "<list>"),
        (range(1000, 2000), "<range(1000, 2000)>"),
        (range(10**5000), "<range>"),
        ({"dagmar_data": 1}, "<dict>"),
        ((iter([1]),), ["<list_iterator>"]),
    ],
)
def test_view_is_the_closest_small_json(value: object, view: object) -> None:
    assert views.view(value) == view


def test_pickles_of_a_client_are_named_by_content_and_expire(project: Project) -> None:
    directory = project / "objects"
    for name in ("0" * 64, "notes.txt"):
        project.write(f"objects/{name}")
        os.utime(directory / name, (0, 0))
    program = f"""
from dagmar.runtime.values import Encoder
print(Encoder({str(directory)!r}).encode({{str(n) for n in range(1000)}}, "x")["dagmar_pickle"])
"""
    first, second = (project.python("-c", program, env={"PYTHONHASHSEED": n}).stdout for n in "12")
    assert first == second
    path = Path(first.strip())
    assert {it.name for it in directory.iterdir()} == {path.name, "notes.txt", ".gitignore"}
    stored = {values.PICKLE_KEY: str(path)}
    assert values.decode(stored, None) == {str(n) for n in range(1000)}  # type: ignore[arg-type]


PARSES = "import argparse\nparser = argparse.ArgumentParser()\nparser.add_argument('--lr')\n"


@pytest.mark.parametrize(
    "line",
    [
        "options = parser.parse_args()",
        "try: parser.parse_known_args()\nexcept: pass",
        "import sys; rate = sys.argv[1]",
    ],
)
def test_parsing_the_command_line_during_the_import_fails(project: Project, line: str) -> None:
    project.write("options.py", f"{PARSES}{line}")
    project.write("steps.py", "import options\ndef train(): print('trained')")
    project.run(f"steps: {{a: {{{PYTHON}: steps.train}}}}", expect=1)
    [message] = project.logs("a").splitlines()
    assert "options.py:4 reads the command line" in message


@pytest.mark.parametrize(
    ("line", "setting"),
    [("parser.parse_args([])", ""), ("parser.parse_args()", "convert_values: true")],
)
def test_explicit_arguments_and_the_old_dialects_may_parse(
    project: Project, line: str, setting: str
) -> None:
    project.write("steps.py", f"{PARSES}{line}\ndef train(): print('trained')")
    project.run(f"{setting}\nsteps: {{a: {{{PYTHON}: steps.train}}}}")
    assert project.logs("a") == "trained\n"
