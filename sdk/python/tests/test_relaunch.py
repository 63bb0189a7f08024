"""A function that starts `sys.argv[0]` again, as Lightning does for each further device."""

from __future__ import annotations

import pytest

import dagmar as dg
from harness import Project

# It has no `__main__` guard, so a process that ran this file would start another run.
PROGRAM = """
import os, subprocess, sys
import dagmar as dg

def launch():
    command = [sys.executable, os.path.abspath(sys.argv[0]), *sys.argv[1:], "added"]
    return subprocess.Popen(command, env={**os.environ, "LOCAL_RANK": "1"}, stdout=subprocess.PIPE)

@dg.task
def load():
    return bytes(5000)

@dg.task(OPTIONS)
def train(rate, data):
    rank = os.environ.get("LOCAL_RANK", "0")
    os.chdir("conf")
    dg.log({f"rank_{rank}": rate})
    if rank != "0":
        print(rate, len(data), *sys.argv[1:])
        # This waits until the function of the first process has returned.
        sys.stdin.read()
        dg.scratch("shards").joinpath("1").write_text("late")
        return "ignored", dg.Dir(dg.scratch("shards"))

    assert "has_group" not in globals()
    globals()["has_group"] = True
    dg.scratch("shards").mkdir()
    reader, writer = os.pipe()
    os.dup2(reader, 0)
    with open(writer, "w"):
        return launch().stdout.readline().decode(), dg.Dir(dg.scratch("shards"))

@dg.pipeline
def flow():
    return train.map([1, 2], data=load(), max_parallel=1)

RUN
"""

PRINT_RESULTS = """
run = flow.run(run_id="r", on=ADDRESS, logs=False)
print([(line, (shards / "1").read_text()) for line, shards in run.result])
"""


def check_training(project: Project, options: str, address: str | None = None) -> None:
    ending = PRINT_RESULTS.replace("ADDRESS", repr(address))
    project.write("flow.py", PROGRAM.replace("OPTIONS", options).replace("RUN", ending))
    project.write("conf/config.yaml")
    expected = [("1 5000 added\n", "late"), ("2 5000 added\n", "late")]
    assert project.python("flow.py").stdout == f"{expected}\n"


@pytest.mark.parametrize("options", ["", "warm=False", "cache=True", "reuse=True, cache=True"])
def test_it_makes_the_same_call_and_gives_no_result(project: Project, options: str) -> None:
    check_training(project, options)
    metrics = project.dagmar("metrics", "r").stdout
    assert "rank_0" in metrics
    assert "rank_1" not in metrics
    assert [run.id for run in dg.runs()] == ["r"]


@pytest.mark.parametrize("options", ["", "reuse=True"])
def test_on_a_cluster(project: Project, cluster: str, options: str) -> None:
    check_training(project, options, cluster)


@pytest.mark.parametrize(
    ("decorator", "options"),
    [("dynamic", ""), ("task(concurrency=2)", ""), ("task", "inline=True")],
)
def test_it_is_refused_where_a_call_has_no_process_of_its_own(
    project: Project, decorator: str, options: str
) -> None:
    project.write(
        "flow.py",
        f"""
        import os, subprocess, sys
        import dagmar as dg

        @dg.{decorator}
        async def train():
            command = [sys.executable, sys.argv[0]]
            return subprocess.run(command, env=os.environ, capture_output=True, text=True).stderr

        @dg.pipeline
        def flow():
            return train()

        flow.run(run_id="r", {options})
        """,
    )
    project.python("flow.py")
    assert "this step cannot start `sys.argv[0]` again" in dg.Run("r").result
