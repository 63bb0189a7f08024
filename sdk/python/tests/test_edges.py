"""How list order, `>>`, failure handlers and terminals connect the steps of a pipeline."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from typing import Any

import pytest

from dagmar import (
    Conditional,
    Fail,
    Pipeline,
    PipelineError,
    RunFailed,
    ShellTask,
    Step,
    Stub,
    Success,
)


def edges(*steps: Any) -> list[tuple[str, dict[str, Any]]]:
    """The edges of each step, in the order of the document."""
    return [
        (name, {key: step[key] for key in ("needs", "next", "on_failure") if key in step})
        for name, step in Pipeline(steps).document()["steps"].items()
    ]


def graph(**steps: dict[str, Any]) -> list[tuple[str, dict[str, Any]]]:
    return list(steps.items())


def stubs(names: str) -> list[Step]:
    return [Stub(name) for name in names]


def load() -> None:
    pass


def test_steps_run_in_list_order_except_finalizers() -> None:
    finalizer = Stub("end", when="always()")
    assert edges(*stubs("ab"), finalizer) == graph(a={"next": "b"}, b={}, end={})


def test_forks_and_joins_become_needs() -> None:
    a, b, c, d = stubs("abcd")
    a >> [b, c]
    [b, c] >> d
    assert edges(a, b, c, d) == graph(
        a={}, b={"needs": ["a"]}, c={"needs": ["a"]}, d={"needs": ["b", "c"]}
    )


def test_handler_can_be_part_of_a_chain() -> None:
    a, b, c, d = stubs("abcd")
    a.on_failure = d
    a >> b >> c >> d
    assert edges(a, b, c, d) == graph(
        a={"next": "b", "on_failure": "d"}, b={"next": "c"}, c={"next": "d"}, d={}
    )


def test_handler_pipeline_is_inlined() -> None:
    a, b, c = stubs("abc")
    a.on_failure = Pipeline([c, Stub("e", terminate_with_failure=True)])
    assert edges(a, b) == graph(
        a={"next": "b", "on_failure": "c"}, b={}, c={"next": "e"}, e={"next": "fail"}
    )


def test_needs_and_arrows_combine() -> None:
    a, b, c = stubs("abc")
    b.needs = [a]
    c << b
    assert edges(c) == graph(c={}, b={"needs": ["a"], "next": "c"}, a={})


def test_first_terminal_follows_all_leaves_except_handlers() -> None:
    a, b, c, d = stubs("abcd")
    a >> [b, c]
    a.on_failure = d
    leaf = {"needs": ["a"], "next": "fail"}
    assert edges(a, b, c, d, Fail(), Success()) == graph(
        a={"on_failure": "d"}, b=leaf, c=leaf, d={}, fail={}, success={}
    )


def test_terminals_with_the_same_name_are_merged() -> None:
    a, b = stubs("ab")
    a >> Fail()
    b >> Fail()
    assert edges(a, b) == graph(a={"next": "fail"}, b={"next": "fail"}, fail={})


def test_connected_steps_need_not_be_listed() -> None:
    a, b, c, d = stubs("abcd")
    a >> b
    assert edges(a) == graph(a={"next": "b"}, b={})
    assert edges(b) == graph(b={}, a={"next": "b"})
    with pytest.warns(UserWarning, match="`c` will start immediately"):
        assert edges(a, c) == graph(a={"next": "b"}, c={}, b={})
    assert edges(c, d) == graph(c={"next": "d"}, d={})


def test_reassigning_needs_disconnects_the_old_steps() -> None:
    a, b, c, d = stubs("abcd")
    b.needs = [a, d]
    b.needs = [a]
    c.next = a
    assert edges(a) == graph(a={}, b={"needs": ["a"]}, c={"next": "a"})
    assert edges(d) == graph(d={})


def test_handler_pipeline_includes_its_connected_steps() -> None:
    a, b, c, d = stubs("abcd")
    a.on_failure = Pipeline([c, Fail()])
    c >> d
    assert edges(a, b) == graph(
        a={"next": "b", "on_failure": "c"}, b={}, c={"next": "d"}, fail={}, d={"next": "fail"}
    )


def test_handler_pipeline_can_rejoin_the_main_path() -> None:
    a, c, d = stubs("acd")
    a.on_failure = Pipeline([c])
    a >> d << c
    assert edges(a) == graph(a={"next": "d", "on_failure": "c"}, d={}, c={"next": "d"})


def test_plain_function_refers_to_its_step() -> None:
    assert edges(load, Stub("b", needs=[load])) == graph(load={}, b={"needs": ["load"]})


def test_plain_function_can_be_part_of_a_chain() -> None:
    assert dict(edges(Stub("a") >> load >> Stub("b"))) == {
        "a": {"next": "load"},
        "load": {"next": "b"},
        "b": {},
    }
    assert dict(edges(load >> Stub("b"))) == {"load": {"next": "b"}, "b": {}}


def test_isolated_step_causes_a_warning_at_the_pipeline() -> None:
    line = inspect.stack()[0].lineno + 1
    pipeline = Pipeline([Stub("a"), Stub("b"), Stub("c", needs=["a"]), Success()])
    with pytest.warns(UserWarning, match="^`b` will start immediately instead of in") as caught:
        pipeline.document()
    assert [(warning.filename, warning.lineno) for warning in caught] == [(__file__, line)]


@pytest.mark.filterwarnings("error")
def test_empty_needs_silences_the_warning() -> None:
    Pipeline([Stub("a"), Stub("b", needs=[]), Stub("c", needs=["a"]), Success()]).document()
    Pipeline([Stub("a"), Stub("b")]).document()


def outcome(*steps: Step, **options: Any) -> str:
    """The status of a run, and the steps that ran."""
    try:
        run = Pipeline(steps, **options).run()
    except RunFailed as error:
        run = error.run
    return " ".join([run.status, *run.log["steps"]])


def true(name: str, **options: Any) -> Step:
    return ShellTask(name, "true", **options)


@pytest.mark.usefixtures("project")
def test_first_listed_terminal_decides_the_status() -> None:
    assert outcome(true("a"), Fail()) == "failed a"
    assert outcome(true("b"), Success(), Fail()) == "succeeded b"
    n = true("n")
    assert outcome(n, true("o", needs=[n]), true("p", needs=[n]), Fail()) == "failed n o p"
    conditional = Conditional("c", "x", {"1": [true("in"), Fail()]})
    assert outcome(conditional, parameters={"x": 1}) == "failed c"


@pytest.mark.usefixtures("project")
@pytest.mark.parametrize(("terminal", "status"), [(Fail, "failed"), (Success, "succeeded")])
def test_terminal_of_a_handler_decides_the_status(
    terminal: Callable[[], Step], status: str
) -> None:
    failing = ShellTask("d", "false", on_failure=Pipeline([true("alert"), terminal()]))
    assert outcome(failing, true("other"), Success()) == f"{status} d other alert"


@pytest.mark.parametrize(
    ("option", "use_arrow"), [("terminate_with_success", False), ("terminate_with_failure", True)]
)
def test_step_after_the_end_is_rejected(option: str, use_arrow: bool) -> None:
    last, unreachable = true("e", **{option: True}), true("f")
    if use_arrow:
        last >> unreachable
    message = (
        f"`f` at {unreachable.line} can never run, because `e` at {last.line} ends the pipeline;"
        " move `f` before it, or remove one of them"
    )
    with pytest.raises(PipelineError, match=f"^{re.escape(message)}$"):
        Pipeline([last, unreachable]).run()
