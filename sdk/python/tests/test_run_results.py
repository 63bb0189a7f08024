"""`dg.ref` and the result of a child run, as they appear in the document of a pipeline."""

from __future__ import annotations

from datetime import date
from typing import Any

import pytest

import dagmar as dg

MODEL = dg.ref("churn@prod")
SINCE = dg.ref("load", offset=-1, default=date(2026, 1, 1))


@dg.task
def score(model: Any = MODEL) -> int:
    return len(model)


def test_a_reference_keeps_the_type_of_its_parameter() -> None:
    @dg.pipeline
    def flow(since: date = SINCE) -> None:
        score(since)

    definition = flow.define({"since": MODEL})
    default = {"dagmar_ref": "load", "offset": -1, "default": "2026-01-01"}
    assert definition.document["parameters"] == {"since": {"type": "date", "default": default}}
    assert definition.parameters == {"since": {"dagmar_ref": "churn@prod"}}


def test_equal_references_in_a_body_are_one_parameter() -> None:
    @dg.pipeline
    def flow() -> None:
        score()
        score([MODEL])
        score(dg.ref("churn@prod"))

    document = flow.define({}).document
    (name,) = document["parameters"]
    assert all(f"${name}" in step["with"].values() for step in document["steps"].values())


def test_a_reference_is_not_part_of_an_argument() -> None:
    @dg.pipeline
    def flow(models: Any) -> None:
        score(models)

    with pytest.raises(dg.PipelineError, match="whole value"):
        flow.define({"models": [MODEL]})


def test_a_child_returns_its_result_only_if_that_is_used() -> None:
    @dg.pipeline
    def flow() -> None:
        score.options(after=dg.run_pipeline("load"))(dg.run_pipeline("train"))

    steps = flow.define({}).document["steps"]
    assert "returns" not in steps["load"]
    assert steps["train"]["returns"] == ["train_result"]
    assert steps["score"]["needs"] == ["load", "train"]
