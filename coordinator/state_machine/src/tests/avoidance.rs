//! Broken workers: unhealthy ones, staging failures, and the worker that a retry prefers.

use dagmar_run_log::{AttemptStatus, RunLogEntry, RunStatus};
use dagmar_scheduler::command::WorkerHello;
use dagmar_scheduler::query::{UnschedulableReason, WaitReason};
use dagmar_state_types::effect::Effect;
use dagmar_support::size::quick_or_full;
use dagmar_types::ids::{RunNo, WorkerId};
use dagmar_types::lease::{ExitReason, Outcome, ReturnedLease, TrialStatus};
use dagmar_types::limits::{OTHER_WORKER_TIMEOUT, STAGING_FAILURES_MAX};
use dagmar_types::time::Span;

use super::builder::{Step, graph, task};
use super::exclusive::advance;
use super::harness::{Harness, WORKER, hello, nth_incarnation, outcome};
use super::leases::attempts;
use crate::command::Command;

pub const OTHER_WORKER: WorkerId = WorkerId(8);
const THIRD_WORKER: WorkerId = WorkerId(9);
pub const FAILED: TrialStatus = TrialStatus::Failed(ExitReason::Code(1));

/// Workers with one CPU each, and a run of these steps.
fn setup(workers: &[WorkerId], steps: &[Step]) -> (Harness, RunNo) {
    let mut harness = Harness::empty();
    let hellos = workers
        .iter()
        .map(|worker| Command::Hello(hello(*worker, 1, 1)));
    harness.apply([Command::leader_up()].into_iter().chain(hellos).collect());
    let run = harness.submit(&graph(steps), &[]);
    (harness, run)
}

pub fn worker_of(harness: &Harness, path: &str) -> Option<WorkerId> {
    let (fence, _) = harness
        .running
        .iter()
        .find(|(_, start)| &*start.name.path == path)?;
    Some(
        harness
            .state
            .worker(harness.state.lease(*fence)?.worker)?
            .id,
    )
}

pub fn finish(harness: &mut Harness, path: &str, ending: TrialStatus) {
    let fence = harness.fence(path);
    let worker = worker_of(harness, path).unwrap();
    harness.running.remove(&fence);
    let outcome = Outcome {
        // Too long for leases to be prefetched.
        duration: Span::from_secs(60),
        ..outcome(fence, ending, &[])
    };
    harness.apply(vec![Command::Outcomes {
        worker,
        outcomes: vec![outcome],
    }]);
    harness.settle();
}

/// Fails the staging of a step, and lets its backoff pass.
fn fail_staging(harness: &mut Harness, path: &str) {
    let fence = harness.fence(path);
    let worker = worker_of(harness, path).unwrap();
    harness.running.remove(&fence);
    let returned = vec![ReturnedLease::not_staged(fence, "no space left")];
    harness.apply(vec![Command::Returned {
        worker,
        incarnation: nth_incarnation(1),
        returned,
    }]);
    advance(harness, Span::from_secs(5));
}

pub fn set_health(harness: &mut Harness, worker: WorkerId, unhealthy: Option<&str>) {
    let unhealthy = unhealthy.map(str::to_owned);
    harness.apply(vec![Command::Hello(WorkerHello {
        unhealthy_reason: unhealthy,
        ..hello(worker, 1, 1)
    })]);
    harness.settle();
}

pub fn unschedulable_reasons(
    harness: &Harness,
    run: RunNo,
    path: &str,
) -> Vec<UnschedulableReason> {
    match harness.wait_reasons(run, Some(path)).into_iter().next() {
        Some(WaitReason::Unschedulable { workers, .. }) => {
            workers.into_iter().map(|(_, reason)| reason).collect()
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn an_unhealthy_worker_finishes_its_steps_and_gets_none_until_it_recovers() {
    let (mut harness, run) = setup(&[WORKER], &[task("a"), task("b")]);
    set_health(&mut harness, WORKER, Some("disk full"));
    finish(&mut harness, "a", TrialStatus::Succeeded);
    assert!(harness.running_paths().is_empty());
    assert_eq!(
        unschedulable_reasons(&harness, run, "b"),
        [UnschedulableReason::Unhealthy {
            reason: "disk full".into()
        }]
    );
    assert_eq!(
        harness
            .state
            .workers_for(&harness.state.demand()[0])
            .unwrap()
            .unhealthy,
        1
    );

    set_health(&mut harness, WORKER, None);
    assert_eq!(harness.running_paths(), ["b"]);
}

#[test]
fn five_staging_failures_cost_no_attempt() {
    for step in [task("a"), task("a").non_idempotent(), task("a").exclusive()] {
        let (mut harness, run) = setup(&[WORKER], &[step]);
        for _ in 0..STAGING_FAILURES_MAX {
            fail_staging(&mut harness, "a");
        }
        finish(&mut harness, "a", TrialStatus::Succeeded);
        assert_eq!(attempts(&harness, run), [AttemptStatus::Succeeded]);
    }
}

#[test]
fn a_step_can_be_returned_unstarted_for_as_long_as_an_outage_lasts() {
    for step in [task("a"), task("a").non_idempotent(), task("a").exclusive()] {
        let (mut harness, run) = setup(&[WORKER], &[step]);
        for _ in 0..quick_or_full(30, 300) {
            let fence = harness.fence("a");
            harness.running.remove(&fence);
            let has_started = false;
            harness.apply(vec![Command::Returned {
                worker: WORKER,
                incarnation: nth_incarnation(1),
                returned: vec![ReturnedLease::new(fence, has_started)],
            }]);
            advance(&mut harness, Span::from_secs(5));
        }
        finish(&mut harness, "a", TrialStatus::Succeeded);
        assert_eq!(attempts(&harness, run), [AttemptStatus::Succeeded]);
    }
}

#[test]
fn the_sixth_staging_failure_fails_the_step_with_its_reason() {
    let (mut harness, run) = setup(
        &[WORKER],
        &[task("a").attempts(3).on_failure("h"), task("h")],
    );
    for _ in 0..=STAGING_FAILURES_MAX {
        fail_staging(&mut harness, "a");
    }

    assert_eq!(harness.running_paths(), ["h"]);
    let failed = harness
        .state
        .node_records(run)
        .unwrap()
        .find_map(|entry| match entry {
            RunLogEntry::Node(node) if &*node.path == "a" => Some(node.attempts),
            _ => None,
        });
    let failed = failed.unwrap();
    assert_eq!((failed.len(), failed[0].status), (1, AttemptStatus::Failed));
    assert_eq!(
        &*failed[0].last_lines,
        "staging failed 6 times: no space left"
    );
}

#[test]
fn a_step_that_waits_for_another_worker_reports_its_staging_failure() {
    let (mut harness, run) = setup(&[WORKER, OTHER_WORKER], &[task("a"), task("b")]);
    let first = worker_of(&harness, "a").unwrap();
    let other = worker_of(&harness, "b");
    let worker = harness
        .state
        .worker(harness.state.lease(harness.fence("a")).unwrap().worker);
    let worker = worker.unwrap().name.clone();
    fail_staging(&mut harness, "a");
    let failure = WaitReason::StagingFailed {
        worker,
        reason: "no space left".into(),
    };
    assert_eq!(harness.wait_reasons(run, Some("a")).last(), Some(&failure));

    finish(&mut harness, "b", TrialStatus::Succeeded);
    assert_ne!(other, Some(first));
    assert_eq!(worker_of(&harness, "a"), other);
    assert!(!harness.wait_reasons(run, Some("a")).contains(&failure));
}

#[test]
fn each_attempt_has_its_own_staging_failures() {
    let (mut harness, run) = setup(&[WORKER], &[task("a").attempts(2)]);
    for ending in [FAILED, TrialStatus::Succeeded] {
        for _ in 0..STAGING_FAILURES_MAX {
            fail_staging(&mut harness, "a");
        }
        finish(&mut harness, "a", ending);
    }
    assert_eq!(harness.ended.get(&run), Some(&RunStatus::Succeeded));
}

#[test]
fn retries_try_every_worker_before_they_repeat_one() {
    let (mut harness, _) = setup(
        &[WORKER, OTHER_WORKER, THIRD_WORKER],
        &[task("a").attempts(9)],
    );
    for (turn, expected) in [
        WORKER,
        OTHER_WORKER,
        THIRD_WORKER,
        WORKER,
        OTHER_WORKER,
        THIRD_WORKER,
    ]
    .into_iter()
    .enumerate()
    {
        assert_eq!(worker_of(&harness, "a"), Some(expected), "turn {turn}");
        if turn % 2 == 0 {
            finish(&mut harness, "a", FAILED)
        } else {
            fail_staging(&mut harness, "a")
        }
    }
}

#[test]
fn a_retry_uses_the_same_worker_if_no_other_fits() {
    let (mut harness, _) = setup(&[], &[task("a").attempts(2).cpus(2_000)]);
    harness.apply(
        [hello(WORKER, 1, 2), hello(OTHER_WORKER, 1, 1)]
            .map(Command::Hello)
            .into(),
    );
    finish(&mut harness, "a", FAILED);
    assert_eq!(worker_of(&harness, "a"), Some(WORKER));
}

/// `a` has failed on the first worker, and the other one is busy.
fn waiting_retry() -> (Harness, RunNo) {
    let (mut harness, run) = setup(
        &[WORKER, OTHER_WORKER],
        &[task("a").attempts(2), task("busy")],
    );
    finish(&mut harness, "a", FAILED);
    assert_eq!(harness.running_paths(), ["busy"]);
    (harness, run)
}

#[test]
fn a_retry_waits_for_a_busy_worker_without_blocking_other_steps() {
    let (mut harness, run) = waiting_retry();
    assert!(matches!(
        unschedulable_reasons(&harness, run, "a")[..],
        [
            UnschedulableReason::Avoided { .. },
            UnschedulableReason::Busy { .. }
        ]
    ));

    harness.submit(&graph(&[task("later"), task("last")]), &[]);
    finish(&mut harness, "later", TrialStatus::Succeeded);
    assert_eq!(worker_of(&harness, "last"), Some(WORKER));

    finish(&mut harness, "busy", TrialStatus::Succeeded);
    assert_eq!(worker_of(&harness, "a"), Some(OTHER_WORKER));
}

#[test]
fn a_retry_stops_waiting_in_time_or_when_the_other_worker_drops_out() {
    let (mut harness, _) = waiting_retry();
    assert_eq!(
        harness.state.next_deadline(),
        Some(harness.state.log_time() + OTHER_WORKER_TIMEOUT)
    );
    advance(&mut harness, OTHER_WORKER_TIMEOUT);
    assert_eq!(worker_of(&harness, "a"), Some(WORKER));
    assert_eq!(harness.state.next_deadline(), None);

    let (mut harness, _) = waiting_retry();
    set_health(&mut harness, OTHER_WORKER, Some("disk full"));
    assert_eq!(worker_of(&harness, "a"), Some(WORKER));
}

#[test]
fn a_broken_idle_worker_does_not_exhaust_staging_retries() {
    let (mut harness, run) = setup(&[WORKER, OTHER_WORKER], &[task("a"), task("busy")]);
    for _minute in 0..60 {
        if worker_of(&harness, "a").is_some() {
            fail_staging(&mut harness, "a");
        }
        advance(&mut harness, Span::from_secs(60));
    }
    finish(&mut harness, "busy", TrialStatus::Succeeded);
    finish(&mut harness, "a", TrialStatus::Succeeded);
    assert_eq!(harness.ended.get(&run), Some(&RunStatus::Succeeded));
}

#[test]
fn a_prefetched_retry_is_recalled_only_after_its_wait() {
    let (mut harness, _) = setup(
        &[WORKER, OTHER_WORKER],
        &[task("a").attempts(2), task("busy")],
    );
    let is_recalled = |harness: &Harness| {
        harness
            .applied
            .effects
            .iter()
            .any(|effect| matches!(effect, Effect::Recall { .. }))
    };

    harness.fail("a");
    assert_eq!(
        (worker_of(&harness, "a"), is_recalled(&harness)),
        (Some(OTHER_WORKER), false)
    );
    assert_eq!(
        harness.state.next_deadline(),
        Some(harness.state.log_time() + OTHER_WORKER_TIMEOUT)
    );

    advance(&mut harness, OTHER_WORKER_TIMEOUT);
    assert!(is_recalled(&harness));
}
