//! Trials that run out of memory are retried with a larger request.

use dagmar_run_log::RunStatus;
use dagmar_scheduler::command::WorkerHello;
use dagmar_types::graph::{GPU_SHARE, GPUS, MEMORY, amount_of};
use dagmar_types::ids::WorkerId;
use dagmar_types::lease::{ExitReason, TrialStatus};
use dagmar_types::time::Span;

use super::builder::{graph, task};
use super::harness::{Harness, hello};
use crate::command::Command;

const GB: u64 = 1 << 30;

fn worker(id: u128, memory: u64) -> WorkerHello {
    WorkerHello {
        resources: vec![(MEMORY.to_owned(), memory)],
        ..hello(WorkerId(id), 1, 4)
    }
}

/// Ends the trial for lack of memory; `expected_request` is the request with which it had started.
#[track_caller]
fn fail_out_of_memory(harness: &mut Harness, path: &str, expected_request: u64) {
    let fence = harness.fence(path);
    let lease = harness.state.lease(fence).expect("it is leased");
    let start = harness
        .state
        .start_message(lease.worker, fence)
        .expect("it is live");
    assert_eq!(
        amount_of(&start.task.placement.amounts, MEMORY),
        expected_request,
        "{path}"
    );
    harness.finish(fence, TrialStatus::Failed(ExitReason::OutOfMemory), &[]);
}

#[test]
fn a_trial_gets_more_memory_until_no_worker_has_more() {
    let mut harness = Harness::empty();
    let hellos = [worker(7, 3 * GB), worker(8, 5 * GB)].map(Command::Hello);
    harness.apply([vec![Command::leader_up()], hellos.to_vec()].concat());
    let run = harness.submit(
        &graph(&[task("a").resource(MEMORY, 2 * GB), task("b")]),
        &[],
    );
    fail_out_of_memory(&mut harness, "a", 2 * GB);
    fail_out_of_memory(&mut harness, "a", 4 * GB);
    fail_out_of_memory(&mut harness, "b", 0);
    fail_out_of_memory(&mut harness, "b", GB);
    harness.succeed("b", &[]);

    // No worker has more, so this is a failure like any other.
    fail_out_of_memory(&mut harness, "a", 5 * GB);
    assert_eq!(
        harness.state.run(run).map(|run| run.record().status),
        Some(RunStatus::Failed)
    );
}

#[test]
fn a_non_idempotent_task_is_not_retried_with_more_memory() {
    let mut harness = Harness::empty();
    harness.apply(vec![
        Command::leader_up(),
        Command::Hello(worker(7, 3 * GB)),
    ]);
    let run = harness.submit(&graph(&[task("a").non_idempotent()]), &[]);
    fail_out_of_memory(&mut harness, "a", 0);
    assert_eq!(
        harness.state.run(run).map(|run| run.record().status),
        Some(RunStatus::Failed)
    );
}

#[test]
fn the_demand_for_more_memory_has_the_time_limit_of_its_step() {
    for time_limit in [None, Some(Span::from_secs(60))] {
        let mut harness = Harness::empty();
        harness.apply(vec![
            Command::leader_up(),
            Command::Hello(worker(7, 4 * GB)),
        ]);
        let mut graph = graph(&[
            task("a").resource(MEMORY, 2 * GB),
            task("b").resource(MEMORY, GB),
        ]);
        graph.tasks[0].time_limit = time_limit;
        harness.submit(&graph, &[]);

        fail_out_of_memory(&mut harness, "a", 2 * GB);
        assert_eq!(harness.state.demand()[0].time_limit, time_limit);
    }
}

#[test]
fn a_share_of_a_gpu_doubles_up_to_a_whole_one_and_keeps_its_memory() {
    let mut harness = Harness::empty();
    let mut with_gpu = worker(7, 8 * GB);
    with_gpu.resources.insert(0, (GPUS.to_owned(), 1));
    harness.apply(vec![Command::leader_up(), Command::Hello(with_gpu)]);
    let step = task("a").resource(MEMORY, GB).resource(GPU_SHARE, 300);
    let run = harness.submit(&graph(&[step]), &[]);

    fail_out_of_memory(&mut harness, "a", GB);
    for expected_millis in [300, 600, 1_000] {
        let fence = harness.fence("a");
        let worker = harness.state.lease(fence).expect("it is leased").worker;
        let start = harness.state.start_message(worker, fence).unwrap();
        let placement = &start.task.placement;
        assert_eq!(placement.gpu_millis(), expected_millis);
        assert_eq!(start.shared_gpu.is_some(), expected_millis < 1_000);
        assert_eq!(amount_of(&placement.amounts, MEMORY), 2 * GB);
        harness.finish(fence, TrialStatus::Failed(ExitReason::OutOfGpuMemory), &[]);
    }
    assert_eq!(
        harness.state.run(run).map(|run| run.record().status),
        Some(RunStatus::Failed)
    );
}
