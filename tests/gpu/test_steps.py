"""A step on a GPU computes what the same program computes by hand."""

import pytest


def test_a_worker_detects_the_gpu(on_cluster):
    assert "gpus 0/1 " in on_cluster.dagmar("worker", "ls")


def test_a_local_run_refuses_more_gpus_than_there_are(local):
    run = local.attempt("host:two_gpus")
    assert not run.has_succeeded
    assert "requests more `gpus`" in run.output


@pytest.mark.parametrize("target", ["training:sweep", "with_jax:descend", "inference:batches"])
def test_results_equal_those_by_hand(project, by_hand, target):
    assert project.in_dagmar(target) == by_hand(target)


def test_a_shell_step_prints_what_its_command_does(project, by_hand):
    project.dagmar("run", "shell.yaml", "--run-id", "shell")
    log = project.dagmar("logs", "--raw", "shell/train")
    assert log.strip() == by_hand("training:cached")


def test_forked_steps_use_cuda_with_their_own_seeds(project):
    draws = project.in_dagmar("training:draws")
    assert all(draw["is_forked"] for draw in draws)
    assert len({draw["number"] for draw in draws}) == len(draws)


@pytest.mark.parametrize("task", ["cached", "cached_with_loaders", "cached_and_compiled"])
def test_a_cached_step_is_right_and_hits(project, by_hand, task):
    target = f"training:{task}"
    first, second = project.run(target), project.run(target)
    assert project.result(first.id) == project.result(second.id) == by_hand(target)
    assert "1 cached" in second.output, project.dagmar("why", "--cache", f"{second.id}/{task}")


def test_a_step_without_gpus_sees_one_only_locally(local, on_cluster):
    assert local.in_dagmar("training:choose_device") == "cuda"
    assert on_cluster.in_dagmar("training:choose_device") == "cpu"


def test_an_exception_keeps_the_model_loaded(project):
    results = project.in_dagmar("inference:with_exception")
    assert [result["call"] for result in results] == [1, 3, 4]


def test_a_device_assertion_fails_only_its_item(project):
    assert len(project.in_dagmar("inference:with_device_assertion")) == 3


def test_a_step_that_finds_no_gpu_is_told_to_request_one(on_cluster):
    assert "gpus" in on_cluster.run("training:choose_device").output


def test_a_step_that_cannot_load_a_model_is_told_to_request_a_gpu(on_cluster):
    run = on_cluster.attempt("training:evaluate_without_gpu")
    assert not run.has_succeeded
    assert "gpus" in run.output


def test_a_step_inherits_the_settings_of_its_worker_for_nccl(on_cluster):
    assert "NCCL_DEBUG" in on_cluster.in_dagmar("host:variables")
