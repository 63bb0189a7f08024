//! Crashing supervisors and workers: the trial that causes the crashes fails, others do not.

use dagmar_run_log::RunStatus;
use dagmar_scheduler::query::{UnschedulableReason, WaitReason};
use dagmar_types::lease::{LeaseState, TrialStatus};
use dagmar_types::limits::{CRASH_LIMIT, ISOLATE_AFTER_CRASHES};

use super::builder::{graph, task};
use super::harness::Harness;
use crate::command::Command;

/// Runs a crashing step next to an innocent one until both end; returns the number of crashes.
fn count_crashes(harness: &mut Harness, crash: impl Fn(&mut Harness)) -> u8 {
    let run = harness.submit(&graph(&[task("kills"), task("innocent")]), &[]);
    let mut crashes = 0;
    while !harness.ended.contains_key(&run) {
        let is_shared = harness.running_paths() == ["innocent", "kills"]
            || harness.running_paths() == ["kills", "innocent"];
        assert_eq!(
            is_shared,
            crashes < ISOLATE_AFTER_CRASHES,
            "after {crashes}: {:?}",
            harness.running_paths()
        );

        if harness.running_paths() == ["innocent"] {
            harness.succeed("innocent", &[]);
        } else {
            crash(harness);
            crashes += 1;
        }
    }
    assert_eq!(harness.status_line(run), "innocent✓ kills✗");
    crashes
}

#[test]
fn only_the_trial_that_crashes_its_supervisor_fails() {
    assert_eq!(
        count_crashes(&mut Harness::new(2), Harness::kill_supervisor),
        CRASH_LIMIT
    );
}

#[test]
fn only_the_trial_that_crashes_its_worker_fails() {
    for held_state in [LeaseState::Running, LeaseState::Queued] {
        let crash = |harness: &mut Harness| harness.restart_worker_with(2, |_| held_state);
        assert_eq!(
            count_crashes(&mut Harness::new(2), crash),
            CRASH_LIMIT,
            "{held_state:?}"
        );
    }
}

#[test]
fn a_trial_with_checkpoints_survives_many_lost_workers() {
    let mut harness = Harness::new(1);
    let run = harness.submit(&graph(&[task("long")]), &[]);
    let fence = harness.fence("long");
    harness.apply(vec![Command::Checkpointed { fence }]);
    for _ in 0..19 * CRASH_LIMIT {
        harness.restart_worker_with(1, |_| LeaseState::Running);
    }
    assert_eq!(harness.running_paths(), ["long"]);
    for _ in 0..CRASH_LIMIT {
        harness.restart_worker_with(1, |_| LeaseState::Running);
    }
    assert_eq!(harness.status_line(run), "long✗");
}

#[test]
fn stopping_a_worker_repeatedly_fails_no_trial() {
    let mut harness = Harness::new(1);
    let run = harness.submit(&graph(&[task("a")]), &[]);
    for _ in 0..2 * CRASH_LIMIT {
        harness.restart_worker(1);
    }
    harness.succeed("a", &[]);
    assert_eq!(harness.status_line(run), "a✓");
}

/// A supervisor is sent more than it can run, and everything is returned when it dies.
#[test]
fn crashes_do_not_count_against_queued_trials() {
    let mut harness = Harness::new(1);
    let steps: Vec<_> = (0..12).map(|number| task(&format!("t{number}"))).collect();
    let run = harness.submit(&graph(&steps), &[]);
    harness.succeed("t0", &[]);
    for _ in 0..=CRASH_LIMIT {
        harness.kill_supervisor();
        assert!(
            harness.running_paths().len() > 1,
            "no trial is isolated: {:?}",
            harness.running_paths()
        );
        let first = harness.running_paths()[0].to_owned();
        harness.succeed(&first, &[]);
    }
    harness.run_to_end(&[], &[]);
    assert_eq!(harness.ended.get(&run), Some(&RunStatus::Succeeded));
}

#[test]
fn an_isolated_trial_shares_its_worker_with_no_other() {
    let mut harness = Harness::new(4);
    harness.submit(&graph(&[task("kills")]), &[]);
    for _ in 0..ISOLATE_AFTER_CRASHES {
        harness.kill_supervisor();
    }
    assert_eq!(harness.running_paths(), ["kills"]);
    harness.submit(&graph(&[task("other"), task("more")]), &[]);
    assert_eq!(harness.running_paths(), ["kills"]);
    harness.succeed("kills", &[]);
    assert_eq!(harness.running_paths().len(), 2);
}

#[test]
fn a_worker_with_an_isolated_trial_is_not_reported_as_schedulable() {
    let mut harness = Harness::new(4);
    harness.submit(&graph(&[task("kills")]), &[]);
    for _ in 0..ISOLATE_AFTER_CRASHES {
        harness.kill_supervisor();
    }
    let run = harness.submit(&graph(&[task("other")]), &[]);

    let reasons = harness.wait_reasons(run, Some("other"));
    let Some(WaitReason::Unschedulable { workers, .. }) = reasons.first() else {
        panic!("{reasons:?}");
    };
    assert_eq!(workers[0].1, UnschedulableReason::Isolation);
}

#[test]
fn only_a_step_that_saved_a_checkpoint_under_its_lease_looks_for_one() {
    let mut harness = Harness::new(2);
    harness.submit(&graph(&[task("saves"), task("late")]), &[]);
    let late = harness.fence("late");
    let fence = harness.fence("saves");
    harness.apply(vec![Command::Checkpointed { fence }]);
    harness.restart_worker(2);
    harness.apply(vec![Command::Checkpointed { fence: late }]);
    harness.restart_worker(2);

    assert!(harness.running[&harness.fence("saves")].may_have_checkpoint);
    assert!(!harness.running[&harness.fence("late")].may_have_checkpoint);
}

#[test]
fn an_eviction_is_neither_a_crash_nor_an_attempt() {
    let mut harness = Harness::new(1);
    let run = harness.submit(&graph(&[task("a")]), &[]);
    for _ in 0..=CRASH_LIMIT {
        harness.finish(harness.fence("a"), TrialStatus::Cancelled, &[]);
    }
    harness.succeed("a", &[]);
    assert_eq!(harness.run_result(run), "run ✓");
}

#[test]
fn an_evicted_step_that_is_not_idempotent_fails() {
    let mut harness = Harness::new(1);
    let run = harness.submit(&graph(&[task("a").non_idempotent()]), &[]);
    harness.finish(harness.fence("a"), TrialStatus::Cancelled, &[]);
    assert_eq!(harness.run_result(run), "run ✗");
}
