"""Each form of a `@pipeline`, run by the engine."""

from __future__ import annotations

import json
import subprocess
import sys
from functools import partial
from typing import Any

import pytest

import dagmar as dg
from harness import TIMEOUT_SECONDS, Project, wait_until


def test_references_arrive_inside_other_values(lib: Any) -> None:
    @dg.pipeline
    def flow(start: int, rate: float = 1e-05) -> Any:
        number = lib.add(start)
        best = lib.trial("$name", number * 2.0)
        nested = lib.same({1: (number, [best.score]), "trial": lib.Trial("x", rate)})
        texts = lib.same(["$start", "${start}"])
        return best, nested, texts, dg.format("{}-{n:02}", best.name, n=number), -number < 0

    expected = {1: (3, [6.0]), "trial": lib.Trial("x", 1e-05)}
    result = (lib.Trial("$name", 6.0), expected, ["$start", "${start}"], "$name-03", True)
    assert flow.run(start=2).result == flow(2) == result


def test_results_unpack(lib: Any) -> None:
    @dg.pipeline
    def flow() -> Any:
        quotient, remainder = lib.divide(7, 2)
        first, _, (third, fourth) = lib.same([quotient, 0, (remainder, 9)])
        left, *rest = lib.pair()
        whole = lib.same([5, 6])
        five, _ = whole
        return first, third, fourth, left, rest, lib.stats()["rows"], five, lib.same(whole)

    assert flow.run().result == flow() == (3, 1, 9, 1, ["one"], 3, 5, [5, 6])


def test_any_kind_of_function_is_a_task(lib: Any) -> None:
    @dg.pipeline
    def flow() -> Any:
        return [
            lib.later(1),
            lib.total(lib.generate(4)),
            lib.variadic(1, 2, lib.add(2), key="value"),
            lib.wrapped(4),
            dg.task(partial(lib.add, b=lib.add(9)))(5),
            dg.task(len)("abc"),
            lib.Shift(lib.add(1), offset=1)(10),
        ]

    assert flow.run().result == [101, 6, (1, (2, 3), {"key": "value"}), 8, 15, 3, 21]


def test_a_closure_receives_the_values_of_its_references(lib: Any) -> None:
    @dg.pipeline
    def flow() -> Any:
        offset = lib.add(1)
        return dg.task(lambda value: value + offset).map([1, 2])

    assert flow.run().result == [3, 4]


def test_after_orders_steps_without_data(lib: Any, project: Project) -> None:
    @dg.pipeline
    def inner(text: str) -> None:
        lib.note(text)

    @dg.pipeline
    def flow() -> None:
        first = lib.note("first")
        second = lib.note.options(after=first).map(["second"])
        third = inner.options(after=[second])("third")
        lib.note.options(after=third)("fourth")

    steps = flow.define({}).document["steps"]
    assert [step.get("needs") for step in steps.values()] == [
        None,
        ["note"],
        ["note_2"],
        ["note_3"],
    ]
    assert flow.run().result is None
    assert project.read("notes").split() == ["first", "second", "third", "fourth"]


def test_maps_iterate_over_any_source(lib: Any) -> None:
    @dg.pipeline
    def flow(numbers: list[int], anything: Any) -> Any:
        return {
            "parameter": lib.add.map(numbers),
            "whole list too": lib.variadic.map(numbers, numbers=numbers),
            "unannotated": lib.add.map(anything, a=10),
            "output": lib.add.map(lib.add.map(lib.count(2))),
            "references": lib.add.map([lib.add(0), 5]),
            "objects": lib.same.map([(1, 2), {3}]),
            "tuples": lib.divide.map([7, 9], b=2),
            "empty": [lib.add.map([]), lib.add.map(lib.count(0))],
            "batches": [lib.total.map(range(5), batch=2), lib.total.map(numbers, batch=5)],
            "class": lib.Scale(3).map(numbers, max_parallel=1),
        }

    arguments: dict[str, Any] = {"numbers": [1, 2], "anything": (3, 4)}
    result = flow.run(**arguments).result
    assert result == flow(**arguments)
    assert (result["output"], result["tuples"]) == ([2, 3], [(3, 1), (4, 1)])


def test_grid_and_zip_set_arguments_by_name(lib: Any) -> None:
    @dg.pipeline
    def flow(a: list[int]) -> Any:
        return [
            lib.add.map(dg.grid(a=a, b=lib.same((10, 20)))),
            lib.add.map(dg.zip(a=a, b=lib.count(2))),
            lib.same.map(dg.grid(value=[(1,), None])),
            lib.add.map(dg.zip(a=[1, 2], b=range(2))),
            lib.same.map(dg.grid(a=a, b=[0]), batch=2),
        ]

    batch = [{"a": 1, "b": 0}, {"a": 2, "b": 0}]
    expected = [[11, 21, 12, 22], [1, 3], [(1,), None], [1, 3], [batch]]
    assert flow.run(a=[1, 2]).result == flow([1, 2]) == expected


def test_a_pipeline_maps_with_all_its_steps(lib: Any) -> None:
    @dg.pipeline
    def row(a: int, offset: int) -> Any:
        return lib.add.map(lib.count(a), b=offset), a

    @dg.pipeline
    def only_large(a: int) -> Any:
        with dg.when(a > 1):
            return lib.add(a)

    @dg.pipeline
    def flow() -> Any:
        return row.map([0, 2], offset=lib.add(9)), only_large.map([1, 2])

    assert flow.run().result == ([([], 0), ([10, 11], 2)], [None, 3])


def test_a_map_reports_its_failed_items(lib: Any) -> None:
    @dg.pipeline
    def flow(b: list[int]) -> Any:
        results = lib.divide.map([2, 0, 3], a=6, allow_failures=True)
        grid = lib.divide.map(dg.grid(a=[1], b=b), allow_failures=1)
        return results, lib.same(dg.failures(results)), dg.failures(grid)[0]["item"]

    expected = [(3, 0), (2, 0)], [{"index": 1, "item": 0}], {"a": 1, "b": 0}
    assert flow.run(b=[0]).result == flow([0]) == expected


@pytest.mark.parametrize("inline", [False, True])
def test_fill_keeps_the_positions_of_results(lib: Any, inline: bool) -> None:
    @dg.pipeline
    def flow(b: list[int]) -> Any:
        results = lib.divide.map(b, a=6, allow_failures=True, fill=None)
        return results, lib.variadic(b, results)[1], dg.failures(results)[1]["index"]

    filled = [None, (3, 0), None]
    assert flow.run(b=[0, 2, 0], inline=inline).result == flow([0, 2, 0]) == (filled, (filled,), 2)


def test_a_listing_of_a_directory_is_a_value(lib: Any, project: Project) -> None:
    project.write("raw/a.txt", "a")

    @dg.pipeline
    def flow() -> Any:
        files = dg.Dir("raw").glob("*")
        return lib.read.map(lib.same(files)), lib.read(lib.same((files, 1))[0][0])

    assert flow.run().result == flow() == (["a"], "a")


def test_a_map_gives_each_item_its_own_file(lib: Any, project: Project) -> None:
    for name in ("a.txt", "b.csv", "sub/c.txt"):
        project.write(f"raw/{name}", name)

    @dg.pipeline
    def flow(data: dg.Dir) -> Any:
        sources = data, data.glob("*.txt"), (data / "sub").glob("*")
        return [lib.read.map(source) for source in sources], lib.read(data / "b.csv")

    assert list(flow.define({}).document["steps"]) == ["read", "read_2", "read_3", "read_4"]
    expected = [["a.txt", "b.csv", "sub/c.txt"], ["a.txt"], ["sub/c.txt"]], "b.csv"
    assert flow.run(data="raw").result == flow(dg.Dir("raw")) == expected


def test_constant_files_and_large_objects_are_uploaded(lib: Any, project: Project) -> None:
    project.write("raw/a.txt", "a")
    large = {number: number for number in range(2000)}

    @dg.pipeline
    def flow() -> Any:
        return lib.read("raw/a.txt"), lib.read.map(dg.Dir("raw")), lib.same(large)[5]

    assert flow.run(isolated=True).result == ("a", ["a"], 5)


def test_when_skips_steps_and_their_dependents(lib: Any, project: Project) -> None:
    @dg.pipeline
    def flow(package: bool) -> Any:
        score = lib.add(1)
        with dg.when(package):
            with dg.when((score > 1) & ~(score > 5)):
                best = lib.trial("best", score)
            with dg.when(False):
                lib.note("never")
        return best.name, lib.same(best.score), score

    assert flow.run(package=True).result == ("best", 2, 2)
    assert flow.run(package=False).result == (None, None, 2)
    assert not project.read("notes")


def test_cond_runs_one_branch(lib: Any, project: Project) -> None:
    @dg.pipeline
    def flow(number: int) -> Any:
        base = lib.add(number)
        dg.cond(base > 5, lambda: lib.note("large"), lambda: lib.note("small"))
        return lib.add(dg.cond(base > 5, lambda: lib.add(base, 100), base))

    assert [flow.run(number=number).result for number in (1, 9)] == [3, 111]
    assert project.read("notes").split() == ["small", "large"]


def test_a_loop_carries_its_state(lib: Any) -> None:
    def step(state: Any) -> Any:
        value, rounds = state
        return lib.add(value, value), rounds + 1

    @dg.pipeline
    def flow(start: int) -> Any:
        limit = lib.add(9)
        doubled = dg.loop(step, (start, 0), until=lambda it: it[0] > limit, max_iterations=9)
        return doubled, dg.loop(lib.add, start, max_iterations=3), lib.same(start)

    assert flow.run(start=3).result == flow(3) == ((12, 2), 6, 3)


def test_catch_recovers_with_a_fallback(lib: Any) -> None:
    @dg.pipeline
    def inner(spare: int) -> None:
        dg.catch(lambda: lib.fail(spare))

    @dg.pipeline(fail_fast=True)
    def flow() -> Any:
        spare = lib.add(1)
        return [
            lib.add(dg.catch(lambda: lib.add(lib.fail()), lambda: lib.add(spare))),
            dg.catch(lambda: lib.add(5), -1),
            lib.add.options(after=inner(spare))(0),
        ]

    assert flow.run().result == flow() == [4, 6, 1]


def test_finalizers_run_last(lib: Any, project: Project) -> None:
    @dg.pipeline
    def healthy() -> None:
        lib.add(1)
        with dg.on_failure():
            lib.note("unrelated")

    @dg.pipeline
    def flow() -> None:
        resource = lib.same("resource")
        broken = lib.fail(resource)
        healthy()
        with dg.always():
            lib.note(resource)
            lib.note(dg.format("{}", broken))
        with dg.on_failure():
            lib.note("alert")

    with pytest.raises(dg.RunFailed):
        flow.run()
    assert sorted(project.read("notes").split()) == ["alert", "resource"]


def test_an_approval_holds_back_steps(lib: Any, project: Project) -> None:
    @dg.pipeline
    def flow() -> None:
        with dg.when(dg.approval(dg.format("Deploy version {}?", lib.add(1)))):
            lib.note("deployed")

    project.write("pipeline.yaml", json.dumps(flow.define({}).document))
    project.dagmar("run", "--run-id", "r", "--detach")
    wait_until("it asks", lambda: "Deploy version 2?" in json.dumps(project.run_log()))
    assert not project.read("notes")
    project.dagmar("approve", "r")
    project.dagmar("wait", "r")
    assert project.read("notes") == "deployed\n"


def test_an_approval_restricts_its_approvers() -> None:
    @dg.pipeline
    def flow() -> None:
        dg.approval(role="operator", second_person=True)

    step = flow.define({}).document["steps"]["approval"]
    assert (step["role"], step["second_person"]) == ("operator", True)


def test_a_namespace_needs_a_cluster(lib: Any) -> None:
    @dg.pipeline
    def flow() -> None:
        lib.add(1)

    with pytest.raises(dg.Error, match="--namespace ml needs a cluster"):
        flow.run(namespace="ml")


def test_an_approval_shows_results_and_paths(lib: Any) -> None:
    @dg.pipeline
    def flow(city: str, data: dg.Dir) -> None:
        result = lib.same(data)
        dg.approval(show=[result, result[0], data, "out/${a}/*.png", city])

    step = flow.define({"city": "Oslo", "data": dg.Dir(".")}).document["steps"]["approval"]
    assert step["show"] == ["same", "approval_show", "data", "out/$${a}/*.png", "${city}"]
    assert step["needs"] == ["same", "approval_show"]


def test_a_shell_step_takes_and_returns_values_and_files(lib: Any) -> None:
    @dg.pipeline(warm=False)
    def flow(size: int) -> Any:
        size, copy = dg.shell.options(retry=2)(
            'size=$((n * 2)); cat "$source" "$source" > copy.txt; copy=copy.txt',
            returns={"size": int, "copy": dg.File},
            n=size + 1,
            source=lib.write("ab"),
        )
        return size, lib.read(copy), dg.shell('size="$text"', returns="size", text="$x")

    assert flow.run(size=1).result == (4, "abab", "$x")


def test_a_notebook_can_run_twice(lib: Any, project: Project) -> None:
    cell = {"cell_type": "code", "source": "area = side * side", "metadata": {}}
    project.write("square.ipynb", json.dumps({"cells": [cell]}))

    @dg.pipeline
    def flow() -> Any:
        first = dg.notebook("square.ipynb", returns="area", side=lib.add(1))
        return first, dg.notebook("square.ipynb", returns="area", side=first + 1)

    assert flow.run().result == (4, 25)


def test_a_dynamic_task_recurses_inside_a_map(lib: Any) -> None:
    @dg.pipeline
    def flow() -> Any:
        sums = lib.tree_sum.map([[], [1, 2, 3]])
        return sums, lib.add(lib.tree_sum(sums)), lib.tree_sum.map([])

    assert flow.run().result == flow() == ([0, 6], 7, [])


def test_a_dynamic_task_passes_on_data_and_defaults(lib: Any) -> None:
    @dg.pipeline(env={"COLOUR": "red"})
    def flow() -> Any:
        return lib.repeat(lib.write("text"), lib.add(1)), lib.lookup("COLOUR")

    assert flow.run(isolated=True).result == ((["text", "text"], "7", [1, 2]), "red")


def test_a_task_that_returns_a_pipeline_is_told_about_dynamic(lib: Any, project: Project) -> None:
    with pytest.raises(dg.RunFailed):
        dg.pipeline(lambda: lib.misplaced()).run(run_id="r")  # noqa: PLW0108
    assert "@dg.dynamic" in project.logs("misplaced")


def test_a_debugger_stops_in_an_item_of_a_map(project: Project) -> None:
    project.write(
        "flow.py",
        """
        import os

        import dagmar as dg

        @dg.task
        def load() -> int:
            return 100

        @dg.task
        def fit(rate: int, base: int) -> None:
            if os.isatty(0):
                breakpoint()
            print("continued")

        @dg.pipeline
        def flow():
            fit.map([10, 20], base=load())
        """,
    )
    project.dagmar("run", "flow.py", "--run-id", "r")
    on_terminal = "import pty, sys; sys.exit(pty.spawn(sys.argv[1:]) != 0)"
    arguments = ["run", "flow.py", "--step", "fit[1].fit", "--from", "r", "--debug"]
    output = subprocess.check_output(
        [sys.executable, "-c", on_terminal, project.binary, *arguments],
        input="p f'sum={base + rate}'\ncontinue\n",
        text=True,
        timeout=TIMEOUT_SECONDS,
    )
    assert "sum=120" in output
    assert "continued" in output
