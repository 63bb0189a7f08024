//! Workers on which the steps of a namespace keep failing (lease rule L31).

use dagmar_run_log::{AttemptStatus, RunStatus};
use dagmar_scheduler::query::UnschedulableReason;
use dagmar_types::ids::WorkerId;
use dagmar_types::lease::{ExitReason, TrialStatus};
use dagmar_types::time::Span;

use super::avoidance::{
    FAILED, OTHER_WORKER, finish, set_health, unschedulable_reasons, worker_of,
};
use super::builder::{Step, graph, task};
use super::exclusive::advance;
use super::harness::{Harness, WORKER, hello};
use super::leases::attempts;
use crate::command::Command;

const MINUTE: Span = Span::from_secs(60);
const NO_INTERPRETER: TrialStatus = TrialStatus::Failed(ExitReason::NotStarted(2));

/// `WORKER` has four CPUs, and is the first choice. `OTHER_WORKER` has one.
fn two_workers() -> Harness {
    let mut harness = Harness::empty();
    harness.apply(vec![
        Command::leader_up(),
        Command::Hello(hello(WORKER, 1, 4)),
        Command::Hello(hello(OTHER_WORKER, 1, 1)),
    ]);
    harness
}

/// Submits a run of one step, and returns its worker.
fn start(harness: &mut Harness, step: Step) -> Option<WorkerId> {
    let name = step.name.clone();
    harness.submit(&graph(&[step]), &[]);
    worker_of(harness, &name)
}

/// The step `bad` has failed three times on `WORKER`.
fn with_excluded_worker() -> Harness {
    let mut harness = two_workers();
    for _ in 0..3 {
        assert_eq!(start(&mut harness, task("bad")), Some(WORKER));
        finish(&mut harness, "bad", FAILED);
    }
    harness
}

fn is_excluded(harness: &Harness) -> bool {
    harness.state.exclusions().next().is_some()
}

#[test]
fn steps_wait_for_a_busy_worker_instead_of_an_excluded_one() {
    let mut harness = with_excluded_worker();
    assert_eq!(start(&mut harness, task("a")), Some(OTHER_WORKER));
    let run = harness.submit(&graph(&[task("b")]), &[]);
    let reasons = unschedulable_reasons(&harness, run, "b");
    let [UnschedulableReason::Excluded(series), _] = &reasons[..] else {
        panic!("{reasons:?}");
    };
    assert_eq!(series.count, 3);
    assert!(series.latest_error.contains("/bad: "), "{series:?}");
}

#[test]
fn a_success_ends_a_series() {
    let mut harness = two_workers();
    for ending in [FAILED, FAILED, TrialStatus::Succeeded, FAILED, FAILED] {
        start(&mut harness, task("a"));
        finish(&mut harness, "a", ending);
    }
    assert!(!is_excluded(&harness));
}

#[test]
fn the_success_of_another_task_does_not_hide_a_task_that_keeps_failing() {
    let mut harness = two_workers();
    let run_both = |harness: &mut Harness| {
        for (name, ending) in [("prepare", TrialStatus::Succeeded), ("load", FAILED)] {
            assert_eq!(start(harness, task(name)), Some(WORKER));
            finish(harness, name, ending);
        }
    };
    for _ in 0..3 {
        run_both(&mut harness);
    }
    assert!(is_excluded(&harness));

    // The worker passes its test, but one more failure excludes it again, for longer.
    advance(&mut harness, MINUTE);
    run_both(&mut harness);
    advance(&mut harness, MINUTE);
    assert_eq!(start(&mut harness, task("next")), Some(OTHER_WORKER));
}

#[test]
fn an_excluded_worker_is_tested_with_one_step_after_growing_pauses() {
    let mut harness = with_excluded_worker();
    for name in ["busy", "a", "b", "c", "d"] {
        start(&mut harness, task(name));
    }
    let first_test = harness.state.log_time() + MINUTE;
    assert!(
        harness
            .state
            .next_deadline()
            .is_some_and(|at| at <= first_test)
    );
    advance(&mut harness, MINUTE);
    assert_eq!(harness.running_paths(), ["busy", "a"]);

    finish(&mut harness, "a", FAILED);
    advance(&mut harness, MINUTE);
    assert_eq!(harness.running_paths(), ["busy"]);
    advance(&mut harness, MINUTE);
    assert_eq!(harness.running_paths(), ["busy", "b"]);

    finish(&mut harness, "b", TrialStatus::Succeeded);
    assert_eq!(harness.running_paths(), ["busy", "c", "d"]);
}

#[test]
fn a_retry_is_never_the_test() {
    let mut harness = two_workers();
    let steps = ["a", "b", "c", "d"].map(|name| task(name).attempts(2));
    for step in steps {
        start(&mut harness, step);
    }
    assert_eq!(start(&mut harness, task("busy")), Some(OTHER_WORKER));
    for name in ["a", "b", "c", "d"] {
        finish(&mut harness, name, FAILED);
    }
    for _ in 0..5 {
        advance(&mut harness, MINUTE);
    }
    assert_eq!(harness.running_paths(), ["busy"]);
}

#[test]
fn an_exclusion_ends_when_its_task_fails_elsewhere() {
    let mut harness = with_excluded_worker();
    start(&mut harness, task("unrelated"));
    finish(&mut harness, "unrelated", FAILED);
    assert!(is_excluded(&harness));

    assert_eq!(start(&mut harness, task("bad")), Some(OTHER_WORKER));
    assert_eq!(start(&mut harness, task("waiting")), None);
    finish(&mut harness, "bad", FAILED);
    assert_eq!(worker_of(&harness, "waiting"), Some(WORKER));
}

#[test]
fn no_step_waits_because_the_workers_that_fit_it_are_excluded() {
    let large = task("large").cpus(2_000);
    assert_eq!(start(&mut with_excluded_worker(), large), Some(WORKER));

    let mut harness = with_excluded_worker();
    start(&mut harness, task("gang").nodes(2));
    assert_eq!(harness.running.len(), 2);

    let mut harness = with_excluded_worker();
    start(&mut harness, task("busy"));
    assert_eq!(start(&mut harness, task("a")), None);
    set_health(&mut harness, OTHER_WORKER, Some("disk full"));
    assert_eq!(worker_of(&harness, "a"), Some(WORKER));
}

#[test]
fn a_restart_of_the_worker_ends_its_exclusion() {
    let mut harness = with_excluded_worker();
    harness.apply(vec![Command::Hello(hello(WORKER, 2, 4))]);
    assert_eq!(start(&mut harness, task("a")), Some(WORKER));
}

#[test]
fn a_step_whose_interpreter_is_missing_moves_and_keeps_its_attempts() {
    let mut harness = two_workers();
    let run = harness.submit(&graph(&[task("a").non_idempotent()]), &[]);
    finish(&mut harness, "a", NO_INTERPRETER);
    advance(&mut harness, Span::from_secs(1));
    assert_eq!(worker_of(&harness, "a"), Some(OTHER_WORKER));
    finish(&mut harness, "a", TrialStatus::Succeeded);
    assert_eq!(attempts(&harness, run), [AttemptStatus::Succeeded]);
}

#[test]
fn a_missing_interpreter_fails_a_step_that_fits_on_no_other_worker() {
    let mut harness = two_workers();
    let run = harness.submit(&graph(&[task("a").cpus(2_000)]), &[]);
    finish(&mut harness, "a", NO_INTERPRETER);
    assert_eq!(harness.ended.get(&run), Some(&RunStatus::Failed));
}

#[test]
fn a_program_that_every_worker_lacks_fails_its_step() {
    let mut harness = two_workers();
    let run = harness.submit(&graph(&[task("a")]), &[]);
    finish(&mut harness, "a", NO_INTERPRETER);
    advance(&mut harness, Span::from_secs(1));
    finish(&mut harness, "a", NO_INTERPRETER);
    assert_eq!(harness.ended.get(&run), Some(&RunStatus::Failed));
}
