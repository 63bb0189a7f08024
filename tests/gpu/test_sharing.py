"""Steps take turns at a GPU, or share it, and give its memory back."""

from itertools import pairwise

from project import known_defect, wait_until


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


@known_defect("JAX is not told its share, and takes 75% of the device")
def test_jax_keeps_within_its_share(local, gpu):
    assert local.in_dagmar("with_jax:reserved_mib") <= gpu.query("memory.total") / 4


@known_defect("PyTorch is not told its share")
def test_pytorch_keeps_within_its_share(local):
    run = local.attempt("sharing:greedy")
    assert "OutOfMemoryError" in run.output
