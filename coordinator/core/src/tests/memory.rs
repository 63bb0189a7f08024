//! Trials that run out of memory are retried with a larger request.

use dagmar_common::graph::{MEMORY, amount_of};
use dagmar_common::ids::WorkerId;
use dagmar_common::lease::{Ending, ExitReason};
use dagmar_common::record::RunStatus;

use super::builder::{graph, task};
use super::world::{World, hello};
use crate::command::{Command, WorkerHello};

const GB: u64 = 1 << 30;

fn worker(id: u128, memory: u64) -> WorkerHello {
    WorkerHello { resources: vec![(MEMORY.to_owned(), memory)], ..hello(WorkerId(id), 1, 4) }
}

/// Ends the trial for lack of memory; `asked` is the request with which it had started.
#[track_caller]
fn starve(world: &mut World, path: &str, asked: u64) {
    let fence = world.fence(path);
    let lease = world.state.lease(fence).expect("it is leased");
    let start = world.state.start_message(lease.worker, fence).expect("it is live");
    assert_eq!(amount_of(&start.task.placement.amounts, MEMORY), asked, "{path}");
    world.end(fence, Ending::Failed(ExitReason::OutOfMemory), &[]);
}

#[test]
fn a_trial_gets_more_memory_until_no_worker_has_more() {
    let mut world = World::empty();
    let hellos = [worker(7, 3 * GB), worker(8, 5 * GB)].map(Command::Hello);
    world.apply([vec![Command::leader_up()], hellos.to_vec()].concat());
    let run = world.submit(&graph(&[task("a").asks(MEMORY, 2 * GB), task("b")]), &[]);
    starve(&mut world, "a", 2 * GB);
    starve(&mut world, "a", 4 * GB);
    starve(&mut world, "b", 0);
    starve(&mut world, "b", GB);
    world.succeed("b", &[]);
    // No worker has more, so this is a failure like any other.
    starve(&mut world, "a", 5 * GB);
    assert_eq!(world.state.run(run).map(|run| run.record().status), Some(RunStatus::Failed));
}

#[test]
fn a_task_that_must_not_run_twice_fails_at_once() {
    let mut world = World::empty();
    world.apply(vec![Command::leader_up(), Command::Hello(worker(7, 3 * GB))]);
    let run = world.submit(&graph(&[task("a").once()]), &[]);
    starve(&mut world, "a", 0);
    assert_eq!(world.state.run(run).map(|run| run.record().status), Some(RunStatus::Failed));
}
