"""`.map(..., stream=True)`: its documents, what it refuses, and its results."""

from __future__ import annotations

from typing import Any

import pytest

import dagmar as dg
from harness import Project

PROGRAM = """
import pathlib, sys, time
from collections.abc import Iterator
from fractions import Fraction

import dagmar as dg

@dg.task(retry=2, cpus=0.1)
def numbers(directory: str) -> Iterator[int]:
    seen = pathlib.Path(directory, "seen")
    if not seen.exists():
        yield from (5, 2)
        # This ends only if a batch reaches the last map while the generator runs.
        while not seen.exists():
            time.sleep(0.01)
        raise OSError
    yield from (2, 0, 4)

@dg.task(cpus=0.1)
def invert(number: int, directory: str) -> Fraction:
    with open(f"{directory}/calls", "a") as calls:
        print(number, file=calls)
    return Fraction(1, number)

@dg.task(cpus=0.1)
def add(parts: list[Fraction], directory: str) -> str:
    pathlib.Path(directory, "seen").touch()
    return str(sum(parts))

@dg.pipeline
def flow(directory: str):
    parts = invert.map(
        numbers(directory), directory=directory, stream=True, allow_failures=1, fill=Fraction(1)
    )
    return add.map(parts, directory=directory, batch=2, stream=True), dg.failures(parts)

if __name__ == "__main__":
    print(flow.run(directory=sys.argv[1], on=sys.argv[2] or None).result)
"""


@pytest.mark.parametrize("on_cluster", [False, True])
def test_a_chain_runs_beside_its_generator_and_survives_its_retry(
    project: Project, request: pytest.FixtureRequest, on_cluster: bool
) -> None:
    address = request.getfixturevalue("cluster") if on_cluster else ""
    (project / "program.py").write_text(PROGRAM)
    output = project.python("program.py", str(project.root), address).stdout
    assert output.splitlines()[-1] == "(['3/2', '1/4'], [{'index': 1, 'item': 0}])"
    assert sorted(project.read("calls").split()) == ["0", "2", "4", "5"]


def test_no_step_stands_between_the_maps_of_a_chain(lib: Any) -> None:
    @dg.pipeline
    def flow() -> None:
        first = lib.add.map(lib.generate(3), stream=True, allow_failures=True, fill=None)
        lib.same.map(first, stream=True)

    steps = flow.define({}).document["steps"]
    assert list(steps) == ["generate", "add", "same"]
    assert (steps["same"]["stream"], steps["same"]["fill"]) == (True, None)


def test_a_list_that_exists_from_the_start_can_begin_a_chain(lib: Any) -> None:
    @dg.pipeline
    def flow() -> Any:
        return lib.add.map(lib.add.map([1, 2], stream=True), stream=True)

    assert flow.run().result == flow() == [3, 4]


def test_what_needs_the_whole_list_is_refused(lib: Any) -> None:
    def sliced() -> None:
        lib.add.map(lib.generate(3)[1:], stream=True)

    def zipped() -> None:
        lib.add.map(dg.zip(a=lib.generate(2), b=[1, 2]), stream=True)

    for body in (sliced, zipped):
        with pytest.raises(dg.PipelineError, match="cannot stream"):
            dg.pipeline(body).define({})


FUNCTIONS = """
import os
import dagmar as dg

def numbers():
    yield 7

def unflushed():
    with open(dg.scratch("part"), "w") as file:
        file.write("text")
        yield dg.File(file.name)

def position(x):
    print("position:", os.environ.get("DAGMAR_ITEM"))

def defaulted(xs=None):
    print("received:", xs)

def asking():
    dg.get_parameter("xs")
"""


def run_stream(
    project: Project, producer: str, consumer: str, *args: str, item: str = "x", expect: int = 0
) -> None:
    project.write("m.py", FUNCTIONS)
    pipeline = f"""
        steps:
          p: {{command_type: python, command: m.{producer}, returns: [xs]}}
          each:
            type: map
            needs: [p]
            stream: true
            iterate_on: xs
            iterate_as: {item}
            branch:
              steps:
                s: {{command_type: python, command: m.{consumer}}}
        """
    project.run(pipeline, *args, expect=expect)


def test_an_item_is_not_told_a_position(project: Project) -> None:
    run_stream(project, "numbers", "position")
    assert "position: None" in project.logs("each[0].s")


@pytest.mark.parametrize("consumer", ["defaulted", "asking"])
@pytest.mark.parametrize("args", [[], ["-p", "xs=[1]"]])
def test_nothing_stands_in_for_the_list(project: Project, consumer: str, args: list[str]) -> None:
    run_stream(project, "numbers", consumer, *args, expect=1)
    assert "uses `xs`, which exists only after" in project.logs("each[0].s")


def test_an_item_can_have_the_name_of_its_list(project: Project) -> None:
    run_stream(project, "numbers", "defaulted", item="xs")
    assert "received: 7" in project.logs("each[0].s")


def test_a_file_that_is_yielded_too_early_fails_its_generator(project: Project) -> None:
    run_stream(project, "unflushed", "position", expect=1)
    assert "has grown after" in project.logs("p")
