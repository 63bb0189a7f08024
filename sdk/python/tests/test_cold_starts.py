"""`dagmar why` reports the reason with which a step was started in a new interpreter."""

from __future__ import annotations

import json
import sys
from typing import Any

import pytest

from harness import Project, wait_until

PREFIX = "repeated some imports, which is slower: "
EXPLANATION = f"{PREFIX}a thread is running"


@pytest.fixture(autouse=True)
def _steps(project: Project) -> None:
    project.write(
        "work.py",
        """
        import os
        assert "DAGMAR_COLD_START" not in os.environ
        async def f(): pass
        """,
    )
    set_reason(project, "a thread is running")


def set_reason(project: Project, shell_text: str) -> None:
    """Writes an interpreter that gets the variable, as the supervisor would set it."""
    script = f'#!/bin/sh\nDAGMAR_COLD_START="{shell_text}" exec {sys.executable} "$@"\n'
    project.write("cold-python", script, executable=True)


def call(**keys: Any) -> dict[str, Any]:
    interpreter = {"python": "./cold-python", "warm": False}
    return {"command_type": "python", "command": "work.f", **interpreter, **keys}


def each(step: dict[str, Any]) -> dict[str, Any]:
    branch = {"steps": {"fit": step}}
    return {"type": "map", "iterate_on": "items", "iterate_as": "item", "branch": branch}


def pipeline(**steps: Any) -> str:
    return json.dumps({"parameters": {"items": [1, 2]}, "steps": steps})


def reasons(project: Project, step: str) -> list[str]:
    (reason,) = json.loads(project.dagmar("why", step, "-o", "json").stdout)["reasons"]
    return [detail for detail in reason["details"] if detail.startswith(PREFIX)]


def test_reason_is_in_why_and_not_in_the_log(project: Project) -> None:
    project.run(pipeline(fit=call(), chosen=call(python=sys.executable)))
    assert f"  {EXPLANATION}\n" in project.dagmar("why", "r/fit").stdout
    assert reasons(project, "r/fit") == [EXPLANATION]
    assert "thread" not in project.logs("fit")
    assert reasons(project, "r/chosen") == []


def test_reason_is_shown_while_a_run_continues_on_a_cluster(project: Project, cluster: str) -> None:
    hold = {"type": "approval", "needs": ["fit", "each"]}
    project.run(pipeline(fit=call(), each=each(call()), hold=hold), "--on", cluster, "--detach")

    def why(step: str) -> str:
        return project.dagmar("why", f"r/{step}", "--on", cluster).stdout

    wait_until("the steps have ended", lambda: "ended" in why("fit") and "ended" in why("each"))
    assert EXPLANATION in why("fit")
    assert EXPLANATION in why("each[1].fit")


@pytest.mark.parametrize("keys", [{"reuse": True}, {"reuse": True, "concurrency": 2}])
def test_only_the_first_item_of_a_resident_process_has_the_reason(
    project: Project, keys: dict[str, Any]
) -> None:
    project.run(pipeline(each=each(call(**keys))), "--jobs", "1")
    assert reasons(project, "r/each[0].fit") == [EXPLANATION]
    assert reasons(project, "r/each[1].fit") == []


def test_cache_hit_has_no_reason(project: Project) -> None:
    for run in ("miss", "hit"):
        project.run(pipeline(fit=call(cache=True)), run_id=run)
    assert reasons(project, "miss/fit") == [EXPLANATION]
    assert "miss/fit" in project.dagmar("why", "hit/fit", "--cache").stdout
    assert reasons(project, "hit/fit") == []


def test_reason_is_masked_and_then_truncated(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TOKEN", "0123456789")
    set_reason(project, "x" * 1020 + "$TOKEN and more, which is not UTF-8: $(printf '\\377')")
    project.run(pipeline(fit=call(secrets=["TOKEN"])))
    assert reasons(project, "r/fit") == [PREFIX + "x" * 1020 + "*** "]
