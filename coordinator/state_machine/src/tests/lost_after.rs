//! `lost_after` as a setting of a worker, and shortened by the time limit of a step.

use dagmar_run_log::{AttemptStatus, RunStatus};
use dagmar_scheduler::command::WorkerHello;
use dagmar_state_types::reply::Reply;
use dagmar_types::ids::{Fence, Session, WorkerId, WorkerNo};
use dagmar_types::time::{LogTime, Span};

use super::builder::{Step, graph, task};
use super::exclusive::{advance, next_incarnation};
use super::harness::{Harness, WORKER, hello};
use super::leases::{attempts, ready};
use crate::command::Command;

/// A worker with this `lost_after` runs steps with these time limits, both in seconds.
fn setup(lost_after: Option<u64>, steps: &[(Step, Option<u64>)]) -> Harness {
    let mut harness = Harness::empty();
    let hello = WorkerHello {
        lost_after: lost_after.map(Span::from_secs),
        ..hello(WORKER, 1, 4)
    };
    harness.apply(vec![Command::leader_up(), Command::Hello(hello)]);
    let mut graph = graph(
        &steps
            .iter()
            .map(|(step, _)| step.clone())
            .collect::<Vec<_>>(),
    );
    for (task, (_, limit)) in graph.tasks.iter_mut().zip(steps) {
        task.time_limit = limit.map(Span::from_secs);
    }
    harness.submit(&graph, &[]);
    harness
}

fn suspend(harness: &mut Harness) {
    harness.apply(vec![Command::WorkerSuspended {
        worker: WORKER,
        session: Session(1),
    }]);
}

/// Checks that leases end at this second and not before, and returns those that are left.
#[track_caller]
fn expire_at(harness: &mut Harness, second: u64) -> Vec<Fence> {
    let lost = || {
        vec![Command::WorkerLost {
            worker: WORKER,
            started: vec![],
            unsent: vec![],
        }]
    };

    let at = Span::from_secs(second).0;
    assert_eq!(harness.state.next_deadline(), Some(LogTime(at)));
    harness.time = at - 1;
    assert_eq!(harness.apply(lost()), [Reply::Dropped]);

    harness.time = at;
    assert_eq!(harness.apply(lost()), [Reply::Done]);
    harness.settle();
    harness.state.leases_of(WorkerNo(0)).collect()
}

fn is_lost(harness: &Harness) -> bool {
    harness
        .state
        .worker(WorkerNo(0))
        .is_some_and(|worker| worker.is_lost)
}

#[test]
fn a_time_limit_shortens_lost_after_only_for_its_lease() {
    let limits = [
        ("a", Some(5)),
        ("b", Some(100)),
        ("c", Some(900)),
        ("d", None),
    ];
    let mut harness = setup(Some(200), &limits.map(|(name, limit)| (task(name), limit)));
    let [b, c, d] = ["b", "c", "d"].map(|name| harness.fence(name));
    suspend(&mut harness);
    assert_eq!(expire_at(&mut harness, 60), [b, c, d]);
    assert_eq!(expire_at(&mut harness, 100), [c, d]);
    assert!(!is_lost(&harness));
    assert_eq!(
        expire_at(&mut harness, 200),
        [],
        "a time limit never lengthens it"
    );
    assert!(is_lost(&harness));
}

#[test]
fn a_worker_that_returns_keeps_the_leases_that_have_not_ended() {
    let mut harness = setup(None, &[(task("short"), Some(5)), (task("long"), None)]);
    let short = harness.fence("short");
    let long = harness.fence("long");
    suspend(&mut harness);
    assert_eq!(expire_at(&mut harness, 60), [long]);
    harness.apply(vec![ready(WORKER, 1, 2)]);
    assert!(harness.fence("short") > short && harness.state.lease(long).is_some());
}

#[test]
fn a_shortened_lease_ends_by_the_same_rules() {
    let mut harness = setup(
        None,
        &[(task("once").non_idempotent().attempts(3), Some(5))],
    );
    let run = harness.state.last_run;
    suspend(&mut harness);
    expire_at(&mut harness, 60);
    assert_eq!(attempts(&harness, run), [AttemptStatus::Unknown]);
    assert_eq!(harness.ended.get(&run), Some(&RunStatus::Failed));
}

#[test]
fn an_exclusive_trial_with_a_time_limit_still_waits_a_minute() {
    let ends: [fn(&mut Harness); 2] = [
        |harness| next_incarnation(harness, 2, &[]),
        |harness| {
            harness.apply(vec![Command::RemoveWorker { worker: WORKER }]);
        },
    ];
    for end in ends {
        let mut harness = setup(None, &[(task("a").exclusive(), Some(1))]);
        harness.apply(vec![Command::Hello(hello(WorkerId(8), 1, 1))]);
        harness.running.clear();
        end(&mut harness);
        advance(&mut harness, Span(Span::from_secs(60).0 - 1));
        assert!(harness.running_paths().is_empty());
        advance(&mut harness, Span(1));
        assert_eq!(harness.running_paths(), ["a"]);
    }
}

#[test]
fn a_new_leader_counts_from_its_election() {
    let mut harness = setup(
        Some(90),
        &[(task("a").exclusive(), Some(1)), (task("b"), None)],
    );
    harness.time = Span::from_secs(1_000).0;
    harness.apply(vec![Command::leader_up()]);
    assert_eq!(expire_at(&mut harness, 1_060).len(), 1);
    assert_eq!(expire_at(&mut harness, 1_090), []);
}
