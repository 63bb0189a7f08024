"""Steps take turns at a GPU, or share it, and give its memory back."""

import json
import os
import subprocess
import sys
import time
from itertools import pairwise

from project import wait_until


def overlap(intervals: list[list[float]]) -> bool:
    return any(start < end for (_, end), (start, _) in pairwise(sorted(intervals)))


def test_steps_with_a_whole_gpu_take_turns_across_runs(project):
    runs = [project.submit("sharing:whole") for _ in range(2)]
    assert not overlap([interval for run in runs for interval in project.result(run)])


def test_steps_with_shares_run_together(project, gpu, marks):
    assert project.in_dagmar("sharing:halves", marks=marks) == [gpu.uuid, gpu.uuid]


def test_a_cancel_frees_the_memory(project, gpu, marks):
    run = project.submit("sharing:spin", marks=marks)
    try:
        wait_until((marks / "started").exists, "the step has its memory")
        assert gpu.used_fraction() >= 0.19
    finally:
        project.dagmar("cancel", run)
    wait_until(lambda: gpu.used_fraction() < 0.1, "the memory is free")


def test_a_timeout_frees_the_memory(project, gpu, marks):
    run = project.attempt("sharing:spin_until_timeout", marks=marks)
    assert (marks / "started").exists()
    assert "time limit" in run.output
    assert gpu.used_fraction() < 0.1


def test_jax_keeps_within_its_share(local, gpu):
    assert local.in_dagmar("with_jax:reserved_mib") <= gpu.query("memory.total") / 4


def test_pytorch_keeps_within_its_share(local):
    run = local.attempt("sharing:greedy")
    assert "OutOfMemoryError" in run.output


def test_a_greedy_step_runs_again_with_a_larger_share(project):
    assert project.in_dagmar("sharing:growing") == 3


def test_a_command_keeps_within_its_share(local):
    script = "import sharing; sharing.allocate(0.4)"
    local.dagmar("run", "--run-id", "command", "--gpus", "0.25", "--", "python3", "-c", script)
    assert "out of GPU memory" in local.dagmar("show", "command/python3")


def test_a_step_is_measured(project, gpu, marks):
    run = project.submit("sharing:spin", marks=marks)
    try:
        wait_until((marks / "started").exists, "the step has its memory")

        def is_measured() -> bool:
            step = json.loads(project.dagmar("top", "-o", "json"))["running_steps"][0]
            fraction = step.get("gpu_memory_bytes", 0) / (gpu.query("memory.total") << 20)
            return 0.19 < fraction < 0.3 and step["gpu_percent"] > 50

        wait_until(is_measured, "its use is what it has allocated")
    finally:
        project.dagmar("cancel", run)


def test_a_step_waits_for_a_foreign_program(project, gpu):
    script = "import sharing; tensor = sharing.allocate(0.7); input()"
    command = [sys.executable, "-B", "-c", script]
    variables = os.environ | project.variables
    with subprocess.Popen(command, cwd=project.root, env=variables, stdin=subprocess.PIPE):
        wait_until(lambda: gpu.used_fraction() > 0.69, "the program has its memory")
        # A worker measures once a second.
        time.sleep(2)
        run = project.submit("sharing:whole")
        wait_until(lambda: "other programs" in project.dagmar("why", run), "the step waits")
    assert len(project.result(run)) == 2


def test_a_step_does_not_wait_for_its_submitter(project):
    expression = "[sharing.allocate(0.7), sharing.small_step.run().result][1]"
    assert project.evaluate("sharing", expression) > 0
