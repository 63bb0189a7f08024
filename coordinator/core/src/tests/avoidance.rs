//! Broken workers: unhealthy ones, staging failures, and the worker that a retry prefers.

use dagmar_common::ids::{RunNo, WorkerId};
use dagmar_common::lease::{Ending, ExitReason, Outcome, Returned};
use dagmar_common::limits::{OTHER_WORKER_TIMEOUT, STAGING_FAILURES_MAX};
use dagmar_common::record::{AttemptStatus, RunLogEntry, RunStatus};
use dagmar_common::time::Span;

use super::builder::{Step, graph, task};
use super::exclusive::passes;
use super::leases::attempts;
use super::world::{WORKER, World, hello, life, outcome};
use crate::ask::{Reason, UnschedulableReason};
use crate::command::{Command, WorkerHello};
use crate::effect::Effect;

const OTHER: WorkerId = WorkerId(8);
const THIRD: WorkerId = WorkerId(9);
const FAILED: Ending = Ending::Failed(ExitReason::Code(1));

/// Workers with one CPU each, and a run of these steps.
fn world(workers: &[WorkerId], steps: &[Step]) -> (World, RunNo) {
    let mut world = World::empty();
    let hellos = workers.iter().map(|worker| Command::Hello(hello(*worker, 1, 1)));
    world.apply([Command::leader_up()].into_iter().chain(hellos).collect());
    let run = world.submit(&graph(steps), &[]);
    (world, run)
}

fn worker_of(world: &World, path: &str) -> Option<WorkerId> {
    let (fence, _) = world.running.iter().find(|(_, start)| &*start.name.path == path)?;
    Some(world.state.worker(world.state.lease(*fence)?.worker)?.id)
}

fn end(world: &mut World, path: &str, ending: Ending) {
    let (fence, worker) = (world.fence(path), worker_of(world, path).unwrap());
    world.running.remove(&fence);
    let outcome = Outcome {
        // Too long for leases to be granted ahead.
        took: Span::from_secs(60),
        ..outcome(fence, ending, &[])
    };
    world.apply(vec![Command::Outcomes { worker, outcomes: vec![outcome] }]);
    world.settle();
}

/// Fails the staging of a step, and lets its backoff pass.
fn fail_staging(world: &mut World, path: &str) {
    let (fence, worker) = (world.fence(path), worker_of(world, path).unwrap());
    world.running.remove(&fence);
    let returned = vec![Returned::not_staged(fence, "no space left")];
    world.apply(vec![Command::Returned { worker, incarnation: life(1), returned }]);
    passes(world, Span::from_secs(5));
}

fn set_health(world: &mut World, worker: WorkerId, unhealthy: Option<&str>) {
    let unhealthy = unhealthy.map(str::to_owned);
    world.apply(vec![Command::Hello(WorkerHello { unhealthy, ..hello(worker, 1, 1) })]);
    world.settle();
}

fn lacks(world: &World, run: RunNo, path: &str) -> Vec<UnschedulableReason> {
    match world.why(run, Some(path)).into_iter().next() {
        Some(Reason::Needs { workers, .. }) => workers.into_iter().map(|(_, lack)| lack).collect(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn an_unhealthy_worker_finishes_its_steps_and_gets_none_until_it_recovers() {
    let (mut world, run) = world(&[WORKER], &[task("a"), task("b")]);
    set_health(&mut world, WORKER, Some("disk full"));
    end(&mut world, "a", Ending::Succeeded);
    assert!(world.paths().is_empty());
    assert_eq!(
        lacks(&world, run, "b"),
        [UnschedulableReason::Unhealthy { reason: "disk full".into() }]
    );
    assert_eq!(world.state.demand()[0].workers.unhealthy, 1);
    set_health(&mut world, WORKER, None);
    assert_eq!(world.paths(), ["b"]);
}

#[test]
fn five_staging_failures_cost_no_attempt() {
    for step in [task("a"), task("a").once(), task("a").exclusive()] {
        let (mut world, run) = world(&[WORKER], &[step]);
        (0..STAGING_FAILURES_MAX).for_each(|_| fail_staging(&mut world, "a"));
        end(&mut world, "a", Ending::Succeeded);
        assert_eq!(attempts(&world, run), [AttemptStatus::Succeeded]);
    }
}

#[test]
fn the_sixth_staging_failure_fails_the_step_with_its_reason() {
    let (mut world, run) = world(&[WORKER], &[task("a").attempts(3).fails("h"), task("h")]);
    (0..=STAGING_FAILURES_MAX).for_each(|_| fail_staging(&mut world, "a"));
    assert_eq!(world.paths(), ["h"]);
    let failed = world.state.node_records(run).unwrap().find_map(|entry| match entry {
        RunLogEntry::Node(node) if &*node.path == "a" => Some(node.attempts),
        _ => None,
    });
    let failed = failed.unwrap();
    assert_eq!((failed.len(), failed[0].status), (1, AttemptStatus::Failed));
    assert_eq!(&*failed[0].last_lines, "staging failed 6 times: no space left");
}

#[test]
fn each_attempt_has_its_own_staging_failures() {
    let (mut world, run) = world(&[WORKER], &[task("a").attempts(2)]);
    for ending in [FAILED, Ending::Succeeded] {
        (0..STAGING_FAILURES_MAX).for_each(|_| fail_staging(&mut world, "a"));
        end(&mut world, "a", ending);
    }
    assert_eq!(world.ended.get(&run), Some(&RunStatus::Succeeded));
}

#[test]
fn retries_try_every_worker_before_they_repeat_one() {
    let (mut world, _) = world(&[WORKER, OTHER, THIRD], &[task("a").attempts(9)]);
    for (turn, expected) in [WORKER, OTHER, THIRD, WORKER, OTHER, THIRD].into_iter().enumerate() {
        assert_eq!(worker_of(&world, "a"), Some(expected), "turn {turn}");
        if turn % 2 == 0 { end(&mut world, "a", FAILED) } else { fail_staging(&mut world, "a") }
    }
}

#[test]
fn a_retry_takes_the_same_worker_if_no_other_fits() {
    let (mut world, _) = world(&[], &[task("a").attempts(2).cpus(2_000)]);
    world.apply([hello(WORKER, 1, 2), hello(OTHER, 1, 1)].map(Command::Hello).into());
    end(&mut world, "a", FAILED);
    assert_eq!(worker_of(&world, "a"), Some(WORKER));
}

/// `a` has failed on the first worker, and the other one is busy.
fn waiting_retry() -> (World, RunNo) {
    let (mut world, run) = world(&[WORKER, OTHER], &[task("a").attempts(2), task("busy")]);
    end(&mut world, "a", FAILED);
    assert_eq!(world.paths(), ["busy"]);
    (world, run)
}

#[test]
fn a_retry_waits_for_a_busy_worker_without_blocking_other_steps() {
    let (mut world, run) = waiting_retry();
    assert!(matches!(
        lacks(&world, run, "a")[..],
        [UnschedulableReason::Avoided { .. }, UnschedulableReason::Busy { .. }]
    ));
    world.submit(&graph(&[task("later"), task("last")]), &[]);
    end(&mut world, "later", Ending::Succeeded);
    assert_eq!(worker_of(&world, "last"), Some(WORKER));
    end(&mut world, "busy", Ending::Succeeded);
    assert_eq!(worker_of(&world, "a"), Some(OTHER));
}

#[test]
fn a_retry_stops_waiting_in_time_or_when_the_other_worker_drops_out() {
    let (mut world, _) = waiting_retry();
    assert_eq!(world.state.next_deadline(), Some(world.state.log_time() + OTHER_WORKER_TIMEOUT));
    passes(&mut world, OTHER_WORKER_TIMEOUT);
    assert_eq!(worker_of(&world, "a"), Some(WORKER));
    assert_eq!(world.state.next_deadline(), None);

    let (mut world, _) = waiting_retry();
    set_health(&mut world, OTHER, Some("disk full"));
    assert_eq!(worker_of(&world, "a"), Some(WORKER));
}

#[test]
fn a_broken_idle_worker_does_not_use_up_the_tries_while_a_healthy_one_is_busy() {
    let (mut world, run) = world(&[WORKER, OTHER], &[task("a"), task("busy")]);
    for _minute in 0..60 {
        if worker_of(&world, "a").is_some() {
            fail_staging(&mut world, "a");
        }
        passes(&mut world, Span::from_secs(60));
    }
    end(&mut world, "busy", Ending::Succeeded);
    end(&mut world, "a", Ending::Succeeded);
    assert_eq!(world.ended.get(&run), Some(&RunStatus::Succeeded));
}

#[test]
fn a_retry_that_was_granted_ahead_is_recalled_only_after_its_wait() {
    let (mut world, _) = world(&[WORKER, OTHER], &[task("a").attempts(2), task("busy")]);
    let is_recalled =
        |world: &World| world.applied.effects.iter().any(|it| matches!(it, Effect::Recall { .. }));
    world.fail("a");
    assert_eq!((worker_of(&world, "a"), is_recalled(&world)), (Some(OTHER), false));
    assert_eq!(world.state.next_deadline(), Some(world.state.log_time() + OTHER_WORKER_TIMEOUT));
    passes(&mut world, OTHER_WORKER_TIMEOUT);
    assert!(is_recalled(&world));
}
