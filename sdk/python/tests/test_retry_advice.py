"""What a retry says is true, and following its advice gives the result of the edited program."""

from __future__ import annotations

import re
import shlex

from harness import TIMEOUT_SECONDS, Project, wait_until

HELPERS = "N = 1\ndef step(): return 10\ndef unused(): return 0\n"

FLOW = """
import os, time
import dagmar as dg
import helpers

def effect(name):
    with open("../effects", "a") as file:
        file.write(name + " ")

@dg.task
def load(): return helpers.N

@dg.task
def work():
    if os.path.exists("../hold"):
        effect("held")
        time.sleep(600)
    return helpers.step()

@dg.task
def double(x): return 2 * x

@dg.task(idempotent=False)
def charge(): effect("charge")

@dg.dynamic
async def main(n):
{body}

@dg.pipeline
def flow(): return main(load())
"""

CHARGING = "    x = await work()\n    await charge.options(key=1)()\n    return n + x"


def start(project: Project, body: str, expect: int = 0) -> None:
    project.write("helpers.py", HELPERS)
    project.write("flow.py", FLOW.format(body=body))
    project.dagmar("run", "flow.py", "--run-id", "r", expect=expect)


def edit(project: Project, name: str, old: str, new: str) -> None:
    project.write(name, project.read(name).replace(old, new))


def follow_advice(project: Project, expected_result: int) -> str:
    refusal = project.dagmar("retry", "r", expect=1).stderr
    advice = re.search("add (--step .*?) to ", refusal)
    assert advice, refusal
    retried = project.dagmar("retry", "r", *shlex.split(advice[1]))
    assert f"result {expected_result}\n" in retried.stdout
    assert "kept although edited" not in retried.stderr
    return refusal


def test_repeating_a_charge_keeps_the_edit_of_a_call(project: Project) -> None:
    start(project, CHARGING)
    edit(project, "helpers.py", "10", "200")
    follow_advice(project, 201)
    assert project.read("../effects") == "charge charge "


def test_repeating_a_charge_keeps_the_edit_of_the_function(project: Project) -> None:
    start(project, "    n += await double.options(key=1)(3)\n" + CHARGING)
    edit(project, "flow.py", "(3)", "(30)")
    edit(project, "helpers.py", "10", "200")
    follow_advice(project, 261)


def test_starting_afresh_keeps_an_edit_and_names_the_charges(project: Project) -> None:
    body = """
    await charge.options(key=1)()
    try:
        return 8 // (n - 1)
    finally:
        await work()"""
    start(project, body, expect=1)
    edit(project, "helpers.py", "N = 1", "N = 3")
    assert "main_steps[0].charge" in follow_advice(project, 4)


def test_a_named_charge_that_a_cancel_prevented_runs_in_the_next_retry(project: Project) -> None:
    start(project, CHARGING)
    project.write("../hold")
    process = project.start("retry", "r", "--step", "main_steps", log="../log")
    wait_until("the call runs", lambda: "held" in project.read("../effects"))
    project.dagmar("cancel", "r")
    process.wait(TIMEOUT_SECONDS)
    (project / "../hold").unlink()
    project.dagmar("retry", "r")
    assert project.read("../effects") == "charge held charge "


def test_a_kept_step_does_not_warn_about_an_edited_global(project: Project) -> None:
    start(project, CHARGING)
    edit(project, "helpers.py", "N = 1", "N = 22")
    stderr = project.dagmar("retry", "r", "--step", "main_steps").stderr
    assert "kept although edited: load" in stderr
    assert "the global" not in stderr


def test_a_function_is_no_possible_reader_of_a_module(project: Project) -> None:
    start(project, CHARGING)
    edit(project, "helpers.py", "return 0", "return -1")
    plan = ["retry", "r", "--dry-run", "--step", "main"]
    assert "may have read" not in project.dagmar(*plan).stdout
    assert "may have read" not in project.dagmar("retry", "r", expect=1).stderr
    project.write("data.csv", "1")
    assert "may have read these files: load" in project.dagmar(*plan).stdout
