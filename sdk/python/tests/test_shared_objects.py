"""The parts of one result stay connected in a call, and nothing else is."""

from __future__ import annotations

import importlib
import json
import sys
from collections.abc import Iterator
from datetime import date
from typing import Any, Literal

import pandas
import pytest

import dagmar as dg
from dagmar.runtime import objects, values
from harness import Project

EXPECTED = {
    "tuple": 1,
    "one part": 0,
    "two calls": 0,
    "two items": False,
    "fields": 1,
    "twice": True,
    "json tuple": 1,
    "json fields": 1,
    "shell": [0],
    "constants": 1,
    "mapped lists": [[0, 0], 1],
    "zip": [[1, 1], [[1, 1]]],
    "reuse": [1, 1],
    "class": [[1, 1], [1, 1]],
    "dynamic": [1, 1],
    "awaited": [1, 0, 1, True, False, True],
    "maps": {
        "parts": [1, 1],
        "zip": [1, 1],
        "grid": [1, 1],
        "columns": [1, 1],
        "constants": [1, 1],
        "constant columns": [1, 1],
        "fields": [True, False],
        "awaited": [1, 1, 1, 1],
    },
}
GIVEN = [1, 1, [1, 1], [1, 1], [1, 1], [1, 1]]


@pytest.fixture
def program(project: Project, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    project.copy_fixture("shared_objects.py")
    monkeypatch.syspath_prepend(project.root)
    yield importlib.import_module("shared_objects")
    del sys.modules["shared_objects"]


def test_locally_and_from_the_cache(program: Any) -> None:
    for _ in range(2):
        assert program.flow.options(cache=True).run().result == EXPECTED


def test_inline(program: Any) -> None:
    assert program.flow.run(inline=True).result == EXPECTED


def test_on_a_cluster(program: Any, cluster: str) -> None:
    assert program.flow.run(on=cluster).result == EXPECTED


def test_a_retry_connects_the_parts_that_it_keeps(project: Project, program: Any) -> None:
    source = project.read("shared_objects.py")
    project.write("shared_objects.py", source.replace("weights[0] += 1", "weights[0] += typo"))
    project.dagmar("run", "shared_objects.py:flow", "--run-id", "r", expect=1)
    project.write("shared_objects.py", source)
    project.dagmar("retry", "r")
    assert program.dg.Run("r").result == EXPECTED


def run_given(program: Any, **options: Any) -> Any:
    model, optimizers = program.build_several()
    return program.given.run(model, optimizers, optimizers[0], tuple(optimizers), **options)


@pytest.mark.parametrize("where", ["local", "inline", "cluster"])
def test_the_arguments_of_a_run(program: Any, where: str, request: pytest.FixtureRequest) -> None:
    options = {"on": request.getfixturevalue(where)} if where == "cluster" else {where: True}
    assert run_given(program, **options).result == GIVEN
    assert program.with_defaults.run(**options).result == 1
    assert program.without_waiting.run(*program.build(), **options).result == [1, 1]


def test_a_retry_connects_the_arguments_of_its_run(project: Project, program: Any) -> None:
    source = project.read("shared_objects.py")
    project.write("shared_objects.py", source.replace("weights[0] += 1", "weights[0] += typo"))
    with pytest.raises(dg.RunFailed):
        run_given(program, run_id="given")
    with pytest.raises(dg.RunFailed):
        program.with_defaults.run(optimizer=program.Optimizer(program.MODEL), run_id="default")

    project.write("shared_objects.py", source)
    for run, expected in {"given": GIVEN, "default": 1}.items():
        project.dagmar("retry", run)
        assert dg.Run(run).result == expected


def test_scalar_parameters_connect_nothing(program: Any) -> None:
    def flow(data, a: int, b: Literal["x"], c: date, d: list[float], e: dg.File, f=0.1):  # type: ignore[no-untyped-def]
        return program.same(data, a, b, c, d, e, f)

    assert "_results" not in json.dumps(dg.pipeline(flow).define({}).document)


def test_a_part_has_only_its_own_and_the_shared_objects(project: Project, program: Any) -> None:
    encoder = values.Encoder(str(project.root))
    labels = ["a", "b"]
    parts = [[labels, bytearray(2000)], [labels, bytearray(3000)], program.Model(4000)]
    alone = encoder.encode(parts[2], "part")
    with encoder.sharing(parts, "result"):
        encoded = [encoder.encode(part, "part") for part in parts]

    assert [json.dumps(it).count(values.PICKLE_KEY) for it in encoded] == [1, 1, 1]
    assert encoded[2] == alone


def test_classes_and_immutable_objects_connect_nothing(project: Project, program: Any) -> None:
    encoder, shape = values.Encoder(str(project.root)), (1, "text")
    parts = [[program.Model(), shape, len] for _ in range(2)]
    with encoder.sharing(parts, "result") as has_shared:
        assert not has_shared


def test_a_data_frame_is_shared_whole_or_not_at_all(project: Project) -> None:
    encoder, frame = values.Encoder(str(project.root)), pandas.DataFrame({"city": ["Oslo"]})
    with encoder.sharing([frame, frame.rename(columns=str.upper)], "result") as has_shared:
        assert not has_shared
    with encoder.sharing([frame, {"data": frame}], "result") as has_shared:
        assert has_shared


def test_data_frames_keep_their_own_columns() -> None:
    frame = pandas.DataFrame({"city": ["Oslo", "Rome"], "size": pandas.Categorical(["S", "L"])})
    frame.attrs["source"] = "census"
    changed, same, other, city = objects.copy([frame, frame, frame.assign(year=1), frame["city"]])
    changed.iloc[0] = ["Bern", "L"]

    assert changed is same
    assert changed.attrs == frame.attrs
    assert other.equals(frame.assign(year=1))
    assert city.equals(frame["city"])


def test_the_fields_for_a_notebook_stay_connected(project: Project, program: Any) -> None:
    source = "same = model.weights is optimizer.weights"
    cell = {"cell_type": "code", "source": source, "metadata": {}, "outputs": []}
    project.write("check.ipynb", json.dumps({"cells": [cell], "metadata": {}, "nbformat": 4}))

    @dg.pipeline
    def flow() -> Any:
        fields = program.setup_fields()
        model, optimizer = fields["model"], fields["optimizer"]
        return dg.notebook("check.ipynb", model=model, optimizer=optimizer, returns="same")

    assert flow.run().result is True
