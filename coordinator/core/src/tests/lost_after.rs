//! `lost_after` as a setting of a worker, and shortened by the time limit of a step.

use dagmar_common::ids::{Fence, Session, WorkerId, WorkerNo};
use dagmar_common::record::{AttemptStatus, RunStatus};
use dagmar_common::time::{LogTime, Span};

use super::builder::{Step, graph, task};
use super::exclusive::{next_incarnation, passes};
use super::leases::{attempts, ready};
use super::world::{WORKER, World, hello};
use crate::command::{Command, WorkerHello};
use crate::effect::Reply;

/// A worker with this `lost_after` runs steps with these time limits, both in seconds.
fn world(lost_after: Option<u64>, steps: &[(Step, Option<u64>)]) -> World {
    let mut world = World::empty();
    let hello = WorkerHello { lost_after: lost_after.map(Span::from_secs), ..hello(WORKER, 1, 4) };
    world.apply(vec![Command::leader_up(), Command::Hello(hello)]);
    let mut graph = graph(&steps.iter().map(|(step, _)| step.clone()).collect::<Vec<_>>());
    for (task, (_, limit)) in graph.tasks.iter_mut().zip(steps) {
        task.time_limit = limit.map(Span::from_secs);
    }
    world.submit(&graph, &[]);
    world
}

fn suspend(world: &mut World) {
    world.apply(vec![Command::WorkerSuspended { worker: WORKER, session: Session(1) }]);
}

/// Checks that leases end at this second and not before, and returns those that are left.
#[track_caller]
fn lost_at(world: &mut World, second: u64) -> Vec<Fence> {
    let lost = || vec![Command::WorkerLost { worker: WORKER, started: vec![], unsent: vec![] }];
    let at = Span::from_secs(second).0;
    assert_eq!(world.state.next_deadline(), Some(LogTime(at)));
    world.time = at - 1;
    assert_eq!(world.apply(lost()), [Reply::Dropped]);
    world.time = at;
    assert_eq!(world.apply(lost()), [Reply::Done]);
    world.settle();
    world.state.leases_of(WorkerNo(0)).collect()
}

fn is_lost(world: &World) -> bool {
    world.state.worker(WorkerNo(0)).is_some_and(|worker| worker.is_lost)
}

#[test]
fn a_time_limit_shortens_lost_after_for_its_lease_alone() {
    let limits = [("a", Some(5)), ("b", Some(100)), ("c", Some(900)), ("d", None)];
    let mut world = world(Some(200), &limits.map(|(name, limit)| (task(name), limit)));
    let [b, c, d] = ["b", "c", "d"].map(|name| world.fence(name));
    suspend(&mut world);
    assert_eq!(lost_at(&mut world, 60), [b, c, d]);
    assert_eq!(lost_at(&mut world, 100), [c, d]);
    assert!(!is_lost(&world));
    assert_eq!(lost_at(&mut world, 200), [], "a time limit never lengthens it");
    assert!(is_lost(&world));
}

#[test]
fn a_worker_that_returns_keeps_the_leases_that_have_not_ended() {
    let mut world = world(None, &[(task("short"), Some(5)), (task("long"), None)]);
    let (short, long) = (world.fence("short"), world.fence("long"));
    suspend(&mut world);
    assert_eq!(lost_at(&mut world, 60), [long]);
    world.apply(vec![ready(WORKER, 1, 2)]);
    assert!(world.fence("short") > short && world.state.lease(long).is_some());
}

#[test]
fn a_shortened_lease_ends_by_the_same_rules() {
    let mut world = world(None, &[(task("once").once().attempts(3), Some(5))]);
    let run = world.state.last_run;
    suspend(&mut world);
    lost_at(&mut world, 60);
    assert_eq!(attempts(&world, run), [AttemptStatus::Unknown]);
    assert_eq!(world.ended.get(&run), Some(&RunStatus::Failed));
}

#[test]
fn an_exclusive_trial_with_a_time_limit_still_waits_a_minute() {
    let ends: [fn(&mut World); 2] = [
        |world| next_incarnation(world, 2, &[]),
        |world| _ = world.apply(vec![Command::RemoveWorker { worker: WORKER }]),
    ];
    for end in ends {
        let mut world = world(None, &[(task("a").exclusive(), Some(1))]);
        world.apply(vec![Command::Hello(hello(WorkerId(8), 1, 1))]);
        world.running.clear();
        end(&mut world);
        passes(&mut world, Span(Span::from_secs(60).0 - 1));
        assert!(world.paths().is_empty());
        passes(&mut world, Span(1));
        assert_eq!(world.paths(), ["a"]);
    }
}

#[test]
fn a_new_leader_counts_from_its_election() {
    let mut world = world(Some(90), &[(task("a").exclusive(), Some(1)), (task("b"), None)]);
    world.time = Span::from_secs(1_000).0;
    world.apply(vec![Command::leader_up()]);
    assert_eq!(lost_at(&mut world, 1_060).len(), 1);
    assert_eq!(lost_at(&mut world, 1_090), []);
}
