"""The decorators, the documents that they produce, and the errors that precede a run."""

from __future__ import annotations

import inspect
import json
import os
import pickle
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Literal, Optional, Protocol

import numpy as np
import pytest

import dagmar as dg
from dagmar.authoring import hints
from dagmar.authoring.options import TaskOptions
from dagmar.runtime import values
from harness import FIXTURES, SDK, Project


def steps_of(body: Callable[..., Any], **options: Any) -> Any:
    return dg.pipeline(body, **options).define({}).document["steps"]


def test_outside_of_a_pipeline_a_task_is_its_function(lib: Any) -> None:
    assert (lib.add(1, b=2), lib.add.map([1, 2], b=2)) == (3, [3, 4])
    assert (lib.add.__name__, lib.add.__doc__[:4]) == ("add", "Adds")
    assert list(inspect.signature(lib.add).parameters) == ["a", "b"]
    assert pickle.loads(pickle.dumps(lib.add)) is lib.add


def test_outside_of_a_pipeline_a_class_task_is_its_class(lib: Any) -> None:
    shift = pickle.loads(pickle.dumps(lib.Shift(2, offset=1)))
    assert type(shift) is lib.Shift
    assert isinstance(shift, lib.Scale)
    assert (shift(3), shift.options(gpus=1).map([0, 1])) == (7, [1, 3])
    assert list(inspect.signature(lib.Shift).parameters) == ["factor", "offset"]


def test_decorating_imports_little(lib: Any, project: Project) -> None:
    program = "import dagmar as dg, sys; dg.task(len), dg.pipeline(len), dg.dynamic(len)"
    modules = project.python("-S", "-c", f"{program}; print(*sys.modules)").stdout.split()
    assert not {"inspect", "dataclasses", "subprocess", "dagmar.authoring.graph"} & {*modules}


def test_a_call_is_a_step(lib: Any) -> None:
    def flow(add: int) -> None:
        lib.add(lib.add(add), b=2)

    first, second = steps_of(flow).values()
    line = f":{flow.__code__.co_firstlineno + 1}"
    assert second.pop("x-written-at").endswith(f"test_authoring.py{line}")
    assert (first["with"], first["returns"]) == ({"a": "$add"}, ["add_2"])
    assert second == {
        "command_type": "python",
        "command": "lib:add",
        "convert_values": False,
        "description": "Adds two numbers.",
        "retry": 2,
        "with": {"a": "$add_2", "b": 2},
        "returns": ["add_3"],
        "needs": ["add"],
    }


def test_names_avoid_those_of_the_engine(lib: Any) -> None:
    steps = steps_of(lambda: [lib.add.options(name=it)(1) for it in ("fail", "PATH", "v1.0 é")])
    outputs = {name: step["returns"] for name, step in steps.items()}
    assert outputs == {"fail_2": ["fail"], "PATH": ["path"], "v1_0 é": ["v1_0"]}


def test_each_element_of_a_tuple_is_an_output(lib: Any) -> None:
    def flow() -> None:
        lib.divide(1, 2)
        _, _, last = lib.same(1)
        lib.add(last)

    steps = steps_of(flow)
    assert [len(step["returns"]) for step in steps.values()] == [2, 3, 1]
    assert steps["add"]["with"] == {"a": "$same__2"}


def test_options_override_the_defaults_of_pipelines(lib: Any) -> None:
    @dg.pipeline(env={"B": "inner"}, memory="1GB")
    def inner() -> None:
        lib.Scale.options(gpus=1)(2)(3)
        lib.Scale(2).options(mutex="gpu", reuse=False, idempotent=False, retry=9)(3)

    def outer() -> None:
        inner()

    first, second = steps_of(outer, cache=True, retry=5, env={"A": "a", "B": "b"}).values()
    assert first["resources"] == {"memory": "1GB", "cpus": 0.5, "gpus": 1}
    assert first["env"] == {"A": "a", "B": "inner"}
    assert first["with"] == {"value": 3, "_init_factor": 2}
    assert (first["cache"], first["retry"], first["reuse"]) == (True, 5, True)
    assert (second.get("cache"), second["retry"], second.get("reuse")) == (None, 9, False)


def test_ignored_files_add_to_those_of_the_pipeline(lib: Any) -> None:
    task = lib.add.options(cache={"ignore": ["b"]})
    (step,) = steps_of(lambda: task(1, 2), cache={"ignore": ["a"], "ttl": "1d"}).values()
    assert step["cache"] == {"ignore": ["a", "b"], "ttl": "1d"}


def test_a_helper_step_has_the_environment_of_its_map(lib: Any) -> None:
    task = lib.add.options(container="image", cache=True, gpus=1)
    helper = steps_of(lambda items: task.map(items))["add_items"]  # noqa: PLW0108
    assert (helper["container"], helper["cache"], helper.get("resources")) == ("image", True, None)


def test_parameters_come_from_the_signature(lib: Any) -> None:
    @dg.pipeline(on={"schedule": "@daily"})
    def flow(data: dg.Dir, rates: list[float], seed=1, limit: float = float("inf")) -> None:  # type: ignore[no-untyped-def]
        """Trains.

        Args:
            data: The images,
                as files.
            seed (int): Any number.
        """
        lib.same(data)

    definition = flow.define({"data": "s3://bucket/raw", "rates": np.array([0.5])})
    assert definition.parameters == {"data": "s3://bucket/raw", "rates": [0.5]}
    document = definition.document
    assert [document[key] for key in ("name", "description", "on")] == [
        "flow",
        "Trains.",
        {"schedule": "@daily"},
    ]
    assert document["parameters"].pop("limit")["type"] == "any"
    assert document["parameters"] == {
        "data": {"type": "dir", "description": "The images, as files."},
        "rates": {"type": "list"},
        "seed": {"type": "integer", "default": 1, "description": "Any number."},
    }
    with pytest.raises(dg.PipelineError, match=r"expects list\[float\] for `rates`, but got str"):
        flow.define({"rates": "0.5"})
    with pytest.raises(dg.PipelineError, match="did you mean `rates`"):
        flow.define({"rate": [0.5]})


def test_an_inline_definition_pickles_no_function(lib: Any) -> None:
    def local() -> None:
        pass

    definition = dg.pipeline(lambda: [dg.task(local)(), lib.add(1)]).define({}, inline=True)
    steps = definition.document["steps"].values()
    assert [definition.functions[step["command"]] for step in steps] == [local, lib.add.function]
    assert "_function" not in json.dumps(definition.document)


def test_long_chains_and_sums_stay_flat(lib: Any, project: Project) -> None:
    def flow(value: int) -> Any:
        results = [value := lib.add(value) for _ in range(2000)]
        lib.same(sum(results[:100]))

    document = dg.pipeline(flow).define({}).document
    assert document["steps"]["add_2000"]["needs"] == ["add_1999"]
    project.write("pipeline.yaml", json.dumps(document))
    project.dagmar("lint")


def clean(frame: Any) -> Any:
    return frame.dropna()


def escape(lib: Any) -> None:
    inside: list[Any] = []
    dg.cond(lib.add(1) > 0, lambda: inside.append(lib.add(2)))
    lib.same(inside)


def starred(lib: Any) -> None:
    _first, *_rest = lib.same(1)


def too_many_names(lib: Any) -> None:
    _a, _b, _c = lib.divide(1, 2)


def shortened(lib: Any, items: Any) -> Any:
    return lib.same.map(items, allow_failures=True)


MISTAKES: list[tuple[Callable[[Any], Any], str]] = [
    (lambda lib: 1 if lib.add(1) else 2, "with dg.when(condition):"),
    (lambda lib: max(lib.add(1), 2), "dg.cond("),
    (lambda lib: [item for item in lib.count(1)], "task.map(items)"),  # noqa: C416
    (lambda lib: sum(lib.count(1)), "pass them to a task"),
    (lambda lib: len(lib.count(1)), "cannot take the length of `count`"),
    (lambda lib: range(lib.add(1)), "@dg.dynamic"),
    (lambda lib: f"{lib.add(1)}", "dg.format("),
    (lambda lib: lib.note(str(lib.add(1))), "dg.format("),
    (lambda lib: os.fspath(lib.write("")), 'directory / "name"'),
    (lambda lib: os.path.join(lib.write(""), "x"), "move the call into a function"),
    (lambda lib: np.asarray(lib.same(1)), "cannot convert `same`"),
    (lambda lib: json.dumps(lib.same(1)), "`dumps` was called with a reference"),
    (lambda lib: clean(lib.same(1)), "`clean` was called with a reference; add `@dg.task`"),
    (lambda lib: lib.add(1) >> lib.add(2), "options(after="),
    (lambda lib: lib.trial("", 1).scor, "`Trial` has no field `scor`; did you mean `score`?"),
    (lambda lib: lib.trial("", 1)["score"], "write `.score`"),
    (lambda lib: lib.stats()["row"], "did you mean `rows`?"),
    (lambda lib: lib.divide(1, 2)[2], "has no element 2"),
    (lambda lib: lib.add(1, B=2), "`add` has no argument `B`; did you mean `b`?"),
    (lambda lib: lib.add(), "missing a required argument: 'a'"),
    (lambda lib: lib.add(1, 2, 3), "too many positional arguments"),
    (lambda lib: lib.add("1"), "`add` expects int for `a`, but got str '1'"),
    (lambda lib: lib.add(lib.pair().right), "expects int for `a`, but got str"),
    (lambda lib: lib.add(lib.note("")), "but got None"),
    (lambda lib: lib.add(lib.count(1)), "write `add.map(items)`"),
    (lambda lib: lib.total([lib.trial("", 1)]), "expects list[int] for `numbers`"),
    (lambda lib: lib.total(lib.read.map([])), "but got list[str]"),
    (lambda lib: lib.Scale(factr=1), "did you mean `factor`?"),
    (lambda lib: lib.Scale.map([1]), "construct a class task"),
    (lambda lib: lib.add.map([1, "2"]), "expects int for `a`"),
    (lambda lib: lib.note.map(lib.count(1)), "expects str for `text`, but got int"),
    (lambda lib: lib.add.map(lib.add(1)), "a map needs a list or a directory"),
    (lambda lib: lib.add.map(a=[1]), "dg.zip("),
    (lambda lib: lib.add.map([1], concurrency=2), "did you mean `max_parallel`?"),
    (lambda lib: lib.add.map(dg.grid(a=[1], c=[2])), "no argument `c`"),
    (lambda lib: lib.add.map(dg.zip(a=[1], b=[])), "`a` has 1, `b` has 0"),
    (lambda lib: dg.task(lambda a, batch: 0).map([1], batch=2), "both an argument"),
    (lambda lib: dg.failures(lib.add.map([1])), "allow_failures=True"),
    (lambda lib: lib.add.options(retries=1), "did you mean `retry`?"),
    (lambda lib: lib.add.options(cpus=lib.add(1))(1), "must be a constant"),
    (lambda lib: lib.add.options(after=lib.note)(1), "`after` takes the result of a call"),
    (lambda lib: dg.catch(lib.add(1)), "takes a function"),
    (escape, "`add` is used outside of the pipeline, map, branch or block"),
    (too_many_names, "cannot unpack `divide` into 3 names: it is tuple[int, int]"),
    (lambda lib: lib.variadic(it := lib.count(2), shortened(lib, it)), "fill=None"),
    (lambda lib: lib.variadic(range(2), key=shortened(lib, range(2))), "`variadic` gets the"),
    (lambda lib: dg.zip(a=[1], b=lib.add.map(shortened(lib, [1]))), "`dg.zip` gets the results"),
    (lambda lib: dg.shell("", a=[1], b=shortened(lib, lib.add.map([1]))), "`dg.shell` gets the"),
    (lambda lib: lib.add.map([1], fill=0), "needs `allow_failures`"),
    (lambda lib: lib.Scale(1).options(exclusive=True)(1), "add `reuse=False`"),
    (lambda lib: lib.add.options(retry=1), "`retry` counts attempts"),
    (starred, "name every element"),
]


@pytest.mark.parametrize(("mistake", "message"), MISTAKES, ids=[it[1] for it in MISTAKES])
def test_a_mistake_fails_at_its_line(lib: Any, mistake: Callable[[Any], Any], message: str) -> None:
    with pytest.raises(dg.PipelineError) as caught:
        steps_of(lambda: mistake(lib))
    assert message in str(caught.value)
    last = traceback.extract_tb(caught.value.__traceback__)[-1]
    assert str(caught.value).startswith(f"{__file__}:{last.lineno}: ")
    assert last.filename == __file__


def test_is_none_on_a_reference_fails_at_its_line(lib: Any) -> None:
    def parameter(limit: int | None = None) -> None:
        if limit is None:
            limit = 1

    def result() -> None:
        found = lib.same.options(cpus=1)(1)
        lib.add(1 if found.size is not None else 2)

    def state() -> None:
        lib.add(1)
        dg.loop(lambda it: lib.add(1 if it is None else it), None, max_iterations=2)

    cases: list[Any] = [
        (parameter, 1, "limit =="),
        (result, 2, "found.size !="),
        (state, 2, "it =="),
    ]
    for body, offset, test in cases:
        with pytest.raises(dg.PipelineError) as caught:
            steps_of(body)
        assert str(caught.value).startswith(f"{__file__}:{body.__code__.co_firstlineno + offset}: ")
        assert f"dg.cond({test} None, " in str(caught.value)


def test_is_none_works_where_its_answer_is_right(lib: Any) -> None:
    @dg.pipeline
    def inner(value: int | None = None) -> Any:
        return lib.add(0 if value is None else value)

    def outer(limit: int | None = None) -> None:
        assert limit is not None
        inner(inner())
        last = None
        for _ in range(2):
            last = lib.same(1 if last is None else last)
        lib.same([limit is None for limit in (1, None)])
        limit = None
        lib.same(limit is None)

    steps = steps_of(outer)
    assert [steps[name]["with"]["a"] for name in ("add", "add_2")] == [0, "$add"]


SCRIPT = """import sys, dagmar as dg
{top}
def rate(): return RATE
@dg.task
def fit(): return rate()
if __name__ == "__main__":
    {main}
    dg.pipeline(lambda: fit()).define({{}})
"""


@pytest.mark.parametrize(
    ("top", "main", "arguments", "message"),
    [
        ("RATE = len(sys.argv)", "pass", ["1"], "script.py:2 reads the command line"),
        ("from config import RATE", "pass", ["1"], "config.py:2 reads the command line"),
        ("RATE = 1", "RATE = 2", [], "`fit` reads the global `RATE`, which script.py:7 changes"),
        ("RATE = {}", "RATE.update(first=2)", [], "`RATE`, which script.py:7 changes"),
        ("from config import RATE", "RATE += 1", [], "`RATE`, which script.py:7 changes"),
        ("def main(): global RATE; RATE = 2", "main()", [], "`RATE`, which script.py:2 changes"),
        ("RATE = {}; SEEN = []", "SEEN.append(RATE.get(1))", [], ""),
        ("RATE = len(sys.argv)", "pass", [], ""),
        ("RATE = sys.argv[0]", "import config; other = [RATE for RATE in sys.argv]", ["1"], ""),
    ],
)
def test_a_setting_that_steps_would_not_get_is_refused(
    project: Project, top: str, main: str, arguments: list[str], message: str
) -> None:
    project.write("config.py", "from sys import argv\ndef read(): return len(argv)\nRATE = read()")
    project.write("script.py", SCRIPT.format(top=top, main=main))
    result = project.python("script.py", *arguments, check=not message)
    assert message in result.stderr


def test_a_setting_that_the_pipeline_changes_is_refused(project: Project) -> None:
    program = """import dagmar as dg
CONFIG = {"rate": 1}
@dg.task
def fit(): return CONFIG["rate"]
@dg.pipeline
def flow():
    CONFIG["rate"] = 2
    return fit()
"""
    project.write("flows.py", program)
    result = project.python("-c", "import flows; flows.flow.define({})", check=False)
    assert "`fit` reads the global `CONFIG`, which flows.py:7 changes" in result.stderr


def test_fill_refuses_a_list_of_failures_that_may_be_incomplete() -> None:
    with pytest.raises(ValueError, match="cannot keep the positions"):
        values.failed_indices([{"index": 0, "item": "x" * (1 << 20)}])


def test_help_describes_the_api() -> None:
    assert [it for it in TaskOptions.__annotations__ if f"`{it}`" not in str(dg.task.__doc__)] == []
    assert "shell script" in str(dg.shell.__doc__)
    assert "Runs a notebook" in str(dg.notebook.__doc__)


def test_an_unknown_option_fails_at_the_decorator() -> None:
    with pytest.raises(dg.PipelineError, match=r"test_authoring.py:\d+: .* did you mean `gpus`"):
        dg.task(num_gpus=1)  # type: ignore[call-overload]


def test_a_reference_cannot_leave_its_pipeline(lib: Any) -> None:
    leaked: list[Any] = []
    steps_of(lambda: leaked.append(lib.add(1)))
    assert str(leaked[0]) == "<dagmar reference to add: int>"
    with pytest.raises(dg.PipelineError, match="used outside of the pipeline"):
        steps_of(lambda: lib.add(leaked[0]))


class Named(Protocol):
    name: str


@pytest.mark.parametrize(
    ("given", "expected", "fits"),
    [
        (int, float, True),
        (float, int, False),
        (np.float32, float, True),
        (Optional[int], int, True),
        (str, Optional[int], False),
        (list[int], Sequence[float], True),
        (dict[str, int], dict[str, str], False),
        (tuple[int, str], tuple[int, str, str], False),
        (dg.File, Path, True),
        (dg.File, os.PathLike, True),
        (Path, dg.File, False),
        (int, Named, True),
        (str, Literal["a"], True),
        (hints.resolve("Unknown", {}), int, True),
    ],
)
def test_only_plain_mismatches_are_errors(given: Any, expected: Any, fits: bool) -> None:
    assert hints.is_assignable(given, expected) is fits


def test_mypy_finds_wiring_mistakes(project: Project) -> None:
    project.copy_fixture("authoring/typed.py")
    project.write("mypy.ini", "[mypy]\nplugins = dagmar.mypy_plugin\nfollow_imports = silent\n")
    env = {"MYPYPATH": str(SDK / "src")}
    output = project.python("-m", "mypy", "--strict", "typed.py", check=False, env=env).stdout
    found = {int(line.split(":")[1]) for line in output.splitlines() if ": error:" in line}
    lines = (FIXTURES / "authoring/typed.py").read_text().splitlines()
    assert found == {number for number, line in enumerate(lines, 1) if "# wrong" in line}, output
