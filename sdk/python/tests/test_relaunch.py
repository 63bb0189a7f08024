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


#: The second process continues only when the function of the first has ended.
TWO_RANKS = """
import os, pathlib, signal, subprocess, sys
import dagmar as dg

def write_late(directory):
    waiter = ["->", "FLOCK", "ADVISORY", "WRITE", str(os.getppid())]
    locks = pathlib.Path("/proc/locks")
    while not any(line.split()[1:6] == waiter for line in locks.read_text().splitlines()):
        os.sched_yield()
    (directory / "late").write_text("text")

@dg.task
def predict():
    directory = pathlib.Path("predictions")
    directory.mkdir(exist_ok=True)
    if "LOCAL_RANK" in os.environ:
        print(flush=True)
        sys.stdin.read()
        SECOND
        return

    reader, writer = os.pipe()
    command, variables = [sys.executable, sys.argv[0]], {**os.environ, "LOCAL_RANK": "1"}
    subprocess.Popen(command, env=variables, stdin=reader, stdout=subprocess.PIPE).stdout.readline()
    with open(writer, "w"):
        FIRST
"""
RETURN, YIELD = "return dg.Dir(directory)", "yield dg.Dir(directory)"
#: Writes a file when the first process has begun to wait.
WRITE = "write_late(directory)"
FAILED = "(local rank 1), which it started as `sys.argv[0]`"


def run_two_ranks(project: Project, first: str, second: str, expect: int) -> None:
    project.write("flow.py", TWO_RANKS.replace("FIRST", first).replace("SECOND", second))
    project.dagmar("run", "flow.py:predict", "--run-id", "r", expect=expect)


@pytest.mark.parametrize("second", [WRITE, f"{WRITE}; sys.exit(0)"])
def test_the_result_has_the_files_of_all_processes(project: Project, second: str) -> None:
    run_two_ranks(project, RETURN, second, expect=0)
    assert [file.name for file in dg.Run("r").result.iterdir()] == ["late"]


@pytest.mark.parametrize(
    ("first", "second", "messages"),
    [
        (RETURN, "1 / 0", ["ZeroDivisionError", FAILED]),
        (RETURN, "os.kill(os.getpid(), signal.SIGKILL)", [FAILED]),
        (YIELD, "1 / 0", ["ZeroDivisionError", FAILED]),
        (YIELD, WRITE, ["has grown after"]),
        ("1 / 0", "signal.pause()", ["ZeroDivisionError"]),
    ],
)
def test_a_step_with_half_of_its_work_fails(
    project: Project, first: str, second: str, messages: list[str]
) -> None:
    run_two_ranks(project, first, second, expect=1)
    log = project.logs("predict")
    assert [message for message in messages if message not in log] == []
