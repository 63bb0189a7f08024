//! Leases that a lost worker reacquires because their trials still wait under the same fence.

use dagmar_run_log::{AttemptStatus, RunStatus};
use dagmar_state_types::effect::Effect;
use dagmar_types::ids::{Fence, Session, WorkerId, WorkerNo};
use dagmar_types::lease::TrialStatus;
use dagmar_types::limits::{CRASH_LIMIT, LOST_AFTER};

use super::builder::{graph, task};
use super::harness::{Harness, WORKER, hello, nth_incarnation};
use super::leases::attempts;
use crate::command::Command;

/// A worker of two CPUs that ran `a` and `b` and was lost.
fn with_lost_worker() -> Harness {
    let mut harness = Harness::new(2);
    harness.submit(&graph(&[task("a"), task("b")]), &[]);
    assert_eq!(harness.running_paths(), ["a", "b"]);
    lose_worker(&mut harness, 1);
    harness
}

pub(super) fn lose_worker(harness: &mut Harness, session: u64) {
    let worker = WORKER;
    let session = Session(session);
    harness.apply(vec![Command::WorkerSuspended { worker, session }]);
    harness.time += LOST_AFTER.0;
    let started = vec![Fence(1)];
    let unsent = vec![];
    harness.apply(vec![Command::WorkerLost {
        worker,
        started,
        unsent,
    }]);
    assert_eq!(usage(harness, 0), (0, 0));
}

/// Makes the lost worker ready again with these leases running; returns those it is asked to kill.
pub(super) fn reconnect(harness: &mut Harness, incarnation: u64, running: &[u64]) -> Vec<Fence> {
    let reacquire = running.iter().copied().map(Fence).collect();
    let incarnation = nth_incarnation(incarnation);
    let session = Session(9);
    harness.apply(vec![Command::WorkerReady {
        worker: WORKER,
        incarnation,
        session,
        reacquire,
    }]);
    let kills = harness
        .applied
        .effects
        .iter()
        .filter_map(|effect| match effect {
            Effect::Kill { fence, .. } => Some(*fence),
            _ => None,
        });
    kills.collect()
}

fn usage(harness: &Harness, worker: u32) -> (u32, u64) {
    let view = harness
        .state
        .worker(WorkerNo(worker))
        .expect("the worker exists");
    (view.leases, view.used_cpu_millis)
}

#[test]
fn a_trial_that_is_still_held_continues_under_its_fence() {
    let mut harness = with_lost_worker();
    let a = harness.fence("a");
    let b = harness.fence("b");
    assert_eq!(reconnect(&mut harness, 1, &[a.0, b.0]), []);
    assert_eq!(
        (usage(&harness, 0), harness.fence("a"), harness.fence("b")),
        ((2, 2_000), a, b)
    );

    harness.run_to_end(&[], &[]);
    let run = dagmar_types::ids::RunNo(1);
    assert_eq!(harness.ended.get(&run), Some(&RunStatus::Succeeded));

    let lost = AttemptStatus::Lost;
    let done = AttemptStatus::Succeeded;
    assert_eq!(attempts(&harness, run), [lost, done, lost, done]);
    assert_eq!(usage(&harness, 0), (0, 0));
}

#[test]
fn a_reacquired_lease_without_free_cpus_counts_as_prefetched() {
    let mut harness = with_lost_worker();
    let mut smaller = hello(WORKER, 2, 1);
    smaller.local_session = None;
    smaller.held = vec![];
    harness.apply(vec![Command::Hello(smaller)]);
    assert_eq!(reconnect(&mut harness, 2, &[1, 2]), []);
    assert_eq!(usage(&harness, 0), (2, 1_000));
    harness.succeed("a", &[]);
    assert_eq!(usage(&harness, 0), (1, 1_000));
}

#[test]
fn a_trial_that_is_no_longer_held_is_regranted() {
    let mut harness = with_lost_worker();
    let a = harness.fence("a");
    assert_eq!(reconnect(&mut harness, 1, &[a.0]), []);
    assert_eq!(harness.fence("a"), a);
    assert!(harness.fence("b") > Fence(2), "under another fence");
    assert_eq!(usage(&harness, 0), (2, 2_000));
}

#[test]
fn a_trial_granted_to_another_worker_is_killed() {
    let mut harness = with_lost_worker();
    harness.apply(vec![Command::Hello(hello(WorkerId(8), 1, 1))]);
    let regranted = harness.fence("a");
    assert_eq!(usage(&harness, 1), (1, 1_000));
    assert_eq!(reconnect(&mut harness, 1, &[1, 2]), [Fence(1)]);
    assert_eq!(
        (harness.fence("a"), harness.fence("b")),
        (regranted, Fence(2))
    );

    harness.finish(Fence(1), TrialStatus::Succeeded, &[]);
    assert_eq!(
        harness.acks.last(),
        Some(&(Fence(1), false)),
        "another worker holds the lease"
    );
}

#[test]
fn no_trial_of_a_cancelled_run_is_reacquired() {
    let mut harness = with_lost_worker();
    harness.cancel(dagmar_types::ids::RunNo(1));
    assert_eq!(reconnect(&mut harness, 1, &[1, 2]), [Fence(1), Fence(2)]);
    assert_eq!(usage(&harness, 0), (0, 0));
}

#[test]
fn another_incarnation_or_worker_reacquires_no_lease() {
    let mut harness = with_lost_worker();
    assert_eq!(
        reconnect(&mut harness, 2, &[1, 2]),
        [],
        "an unknown incarnation is ignored"
    );
    assert_eq!(usage(&harness, 0), (0, 0));

    let mut other = hello(WorkerId(8), 1, 2);
    other.local_session = None;
    let incarnation = nth_incarnation(1);
    let session = Session(3);
    let reacquire = vec![Fence(1), Fence(7)];
    let worker = other.worker;
    let ready = Command::WorkerReady {
        worker,
        incarnation,
        session,
        reacquire,
    };
    harness.apply(vec![Command::Hello(other), ready]);
    let kill = |fence| Effect::Kill {
        worker: WorkerNo(1),
        fence,
    };
    assert_eq!(
        harness.applied.effects[..2],
        [kill(Fence(1)), kill(Fence(7))]
    );
}

#[test]
fn a_duplicate_fence_is_reacquired_once() {
    let mut harness = with_lost_worker();
    assert_eq!(reconnect(&mut harness, 1, &[1, 1, 2]), []);
    assert_eq!(usage(&harness, 0), (2, 2_000));
}

#[test]
fn a_reacquired_trial_is_not_blamed_for_a_crash() {
    let mut harness = with_lost_worker();
    for _ in 0..2 * CRASH_LIMIT {
        assert_eq!(reconnect(&mut harness, 1, &[1, 2]), []);
        lose_worker(&mut harness, 9);
    }
    assert_eq!(reconnect(&mut harness, 1, &[1, 2]), []);
}
