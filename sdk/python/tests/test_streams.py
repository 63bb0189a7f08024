"""`.map(..., stream=True)`: its documents, what it refuses, and its results."""

from __future__ import annotations

import json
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


EXITING = """
import sys
import dagmar as dg

@dg.task
def double(number):
    return 2 * number if number != 1 else sys.exit()

@dg.task(concurrency=2)
async def ask(number):
    return 2 * number if number != 1 else sys.exit(0)

@dg.pipeline
def flow():
    return double.map([0, 1, 2]), ask.map([0, 1, 2], stream=True)

if __name__ == "__main__":
    print(*flow.run().result)
"""


def test_an_item_that_exits_keeps_its_place(project: Project) -> None:
    (project / "program.py").write_text(EXITING)
    assert project.python("program.py").stdout.splitlines()[-1] == "[0, None, 4] [0, None, 4]"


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
"""


def run_map(
    project: Project,
    producer: str,
    steps: str,
    *,
    item: str = "x",
    stream: bool = True,
    expect: int = 0,
) -> str:
    project.write("m.py", FUNCTIONS)
    pipeline = f"""
        parameters: {{xs: [older]}}
        steps:
          p: {{command_type: python, command: m.{producer}, returns: [xs]}}
          each:
            type: map
            needs: [p]
            stream: {json.dumps(stream)}
            iterate_on: xs
            iterate_as: {item}
            branch:
              steps: {{{steps}}}
        """
    return project.run(pipeline, expect=expect).stderr


POSITION = "s: {command_type: python, command: m.position, with: {x: $x}}"
DEFAULTED = "s: {command_type: python, command: m.defaulted}"


def test_an_item_is_not_told_a_position(project: Project) -> None:
    run_map(project, "numbers", POSITION)
    assert "position: None" in project.logs("each[0].s")


@pytest.mark.parametrize("step", [DEFAULTED, "s: {command: cat $DAGMAR_LISTS}"])
def test_nothing_stands_in_for_the_list(project: Project, step: str) -> None:
    assert "`s` would receive `xs`" in run_map(project, "numbers", step, expect=2)


@pytest.mark.parametrize(
    ("keys", "is_refused"),
    [
        ({}, True),
        ({"with": {"all": "$xs"}}, True),
        ({"with": {}, "when": "params.xs == [7]"}, True),
        ({"with": {"x": "$x"}}, False),
    ],
)
def test_a_generated_step_cannot_read_the_list(
    project: Project, keys: dict[str, Any], is_refused: bool
) -> None:
    project.write("plan.json", json.dumps({"steps": {"s": {"command": "true", **keys}}}))
    steps = (
        "write: {command: plan=$(cat plan.json), with: {}, returns: [plan]},"
        " run: {type: section, from: plan, needs: [write]}"
    )
    errors = run_map(project, "numbers", steps, expect=int(is_refused))
    assert ("could read `xs`" in errors) == is_refused


def test_an_item_can_have_the_name_of_its_list(project: Project) -> None:
    run_map(project, "numbers", DEFAULTED, item="xs")
    assert "received: 7" in project.logs("each[0].s")


@pytest.mark.parametrize("stream", [False, True])
def test_a_file_that_is_yielded_too_early_fails_its_generator(
    project: Project, stream: bool
) -> None:
    run_map(project, "unflushed", POSITION, stream=stream, expect=1)
    assert "has grown after" in project.logs("p")


REUSING = """
import dataclasses, pathlib
import dagmar as dg

@dataclasses.dataclass
class Batch:
    rows: list

def objects():
    rows = []
    for number in range(2):
        rows.append(number)
        yield from (rows, Batch(rows))
    rows.clear()

async def objects_async():
    for item in objects():
        yield item

def files():
    inner, outer, shared = dg.scratch("d/inner"), dg.scratch("outer"), pathlib.Path("shared")
    outer.write_text("outer")
    inner.with_name("in").symlink_to("inner")
    inner.with_name("out").symlink_to("../outer")
    for letter in "ab":
        inner.write_text(letter)
        shared.write_text(letter)
        yield from (dg.File(inner), dg.File(shared), dg.Dir(inner.parent))
    inner.unlink()

@dg.task
def show(item):
    if isinstance(item, dg.Dir):
        return [(item / "in").is_symlink(), *(path.read_text() for path in item.iterdir())]
    return [item.name, item.read_text()] if isinstance(item, dg.File) else repr(item)

@dg.task
def show_all(items):
    return [show(item) for item in items]

def check(generator, expected):
    task = dg.task(generator)

    @dg.pipeline
    def flow():
        streamed = show.map(task(), stream=True)
        listed = show.map(task.options(after=streamed)())
        return [streamed, listed, show_all(task.options(after=listed)())]

    found = flow.run().result
    assert found == [expected] * 3, found
    return flow

if __name__ == "__main__":
    check(files, [show(item) for item in files()])
    in_a_loop = [show(item) for item in objects()]
    for generator in (objects, objects_async):
        assert check(generator, in_a_loop)() == [in_a_loop] * 3
"""


def test_every_step_sees_the_items_as_a_loop_over_the_generator_does(project: Project) -> None:
    project.write("program.py", REUSING)
    project.python("program.py")


def test_the_map_class_fills_a_stream(project: Project) -> None:
    program = """
        import dagmar as dg

        fit = dg.ShellTask(name="fit", command="test $x != 1; y=$x", returns=["y"])
        note = dg.ShellTask(name="note", command="cat $DAGMAR_PARAMETERS", parameters={"z": "$z"})
        steps = [
            dg.ShellTask(name="list", command="xs=[1,2]", returns=["xs"]),
            dg.Map("first", fit, "xs", "x", allow_failures="all"),
            dg.Map("second", note, "y", "z", stream=True, fill=None),
        ]
        dg.Pipeline(steps=steps).execute(run_id="r")
        """
    project.write("program.py", program)
    project.python("program.py")
    items = [json.loads(project.logs(f"second[{index}].note")) for index in range(2)]
    assert items == [{"z": None}, {"z": 2}]


def test_a_stream_continues_after_send(project: Project, cluster: str) -> None:
    program = f"""
        import os
        import dagmar as dg

        @dg.task
        def numbers():
            yield from range(3)

        @dg.task
        def double(number):
            assert number != 1 or os.path.exists("{project.root}/fixed")
            with open("{project.root}/calls", "a") as calls:
                print(number, file=calls)
            return 2 * number

        @dg.task
        def check(results):
            assert results == [0, 2, 4]

        @dg.pipeline
        def flow():
            check(double.map(numbers(), stream=True))
        """
    project.write("program.py", program)
    project.dagmar("run", "program.py", "--run-id", "sent-stream", expect=1)
    project.write("fixed")
    project.dagmar("send", "sent-stream", cluster)
    assert sorted(project.read("calls").split()) == ["0", "1", "2"]
