//! The calls that a function makes after it was cancelled or has timed out.

use dagmar_types::lease::ExitReason;
use dagmar_types::limits::FINALIZER_TIMEOUT;

use super::*;

/// Plays the function at `path`, which asks to clean up. Returns whether it may.
fn ask(harness: &mut Harness, path: &str, has_timed_out: bool) -> bool {
    send_from(harness, path, vec![StepRequest::CleanUp { has_timed_out }]);
    may_clean_up(harness, path)
}

fn may_clean_up(harness: &Harness, path: &str) -> bool {
    progress(harness, harness.fence(path)).may_clean_up
}

fn send_from(harness: &mut Harness, path: &str, requests: Vec<StepRequest>) {
    let fence = harness.fence(path);
    let first = progress(harness, fence).accepted;
    harness.apply(vec![command(WORKER, fence, first, requests)]);
    harness.settle();
}

fn is_cancelled(harness: &Harness, path: &str) -> bool {
    harness.cancels.contains(&harness.fence(path))
}

#[test]
fn a_cleanup_starts_when_the_earlier_calls_have_stopped() {
    let mut harness = start(task("f"));
    call(&mut harness, "one", &[1]);
    harness.cancel(RUN);
    assert!(ask(&mut harness, "f", false));
    call(&mut harness, "two", &[2]);
    assert_eq!(harness.running_paths(), ["f", "s.0.t"]);

    confirm_cancel(&mut harness, "s.0.t");
    harness.succeed("s.1.a", &[]);
    harness.succeed("s.1.b", &[]);
    assert_eq!(deliveries(&harness), "1 cancelled, 2 succeeded");
    confirm_cancel(&mut harness, "f");
    assert!(harness.ended.contains_key(&RUN));

    // The calls count as made while the function unwound, whatever its process has said.
    let graph = harness.state.graph(RUN).unwrap();
    assert!(retried_with(&harness, graph, &[], RetrySelection::Failed).is_err());
}

#[test]
fn a_function_that_will_start_again_cannot_clean_up() {
    let mut harness = start(task("f"));
    call(&mut harness, "one", &[1]);
    assert!(!ask(&mut harness, "f", false));
    assert!(!is_cancelled(&harness, "s.0.t"));
}

#[test]
fn a_function_that_has_cleaned_up_after_a_timeout_does_not_start_again() {
    for is_lost in [false, true] {
        let mut harness = start(task("f").attempts(3));
        call(&mut harness, "one", &[1]);
        assert!(ask(&mut harness, "f", true));
        confirm_cancel(&mut harness, "s.0.t");
        call(&mut harness, "one", &[2]);
        harness.succeed("s.1.t", &[]);

        if is_lost {
            harness.lose_trial("f");
        } else {
            let fence = harness.fence("f");
            harness.finish(fence, TrialStatus::Failed(ExitReason::TimeLimit), &[]);
        }
        assert_eq!(harness.run_result(RUN), "run ✗");
    }
}

#[test]
fn a_cleanup_survives_one_cancel_and_ends_with_a_second_or_after_its_time() {
    for is_cancelled_again in [false, true] {
        let mut harness = start(task("f"));
        assert!(ask(&mut harness, "f", true));
        call(&mut harness, "nested", &[1]);
        send_from(&mut harness, "s.0.f", calls_of("one", &[1]));
        harness.cancel(RUN);
        assert!(may_clean_up(&harness, "f"));
        assert!(!is_cancelled(&harness, "s.0.s.0.t"));

        if is_cancelled_again {
            harness.cancel(RUN);
        } else {
            harness.time += FINALIZER_TIMEOUT.0 + 1_000_000;
            harness.apply(Vec::new());
            harness.settle();
        }
        assert!(!ask(&mut harness, "f", true));
        assert!(!ask(&mut harness, "s.0.f", false));
        call(&mut harness, "one", &[2]);
        for path in ["s.0.s.0.t", "s.0.f", "f"] {
            confirm_cancel(&mut harness, path);
        }
        assert!(harness.ended.contains_key(&RUN));
    }
}

#[test]
fn a_nested_function_cleans_up_before_its_caller() {
    let mut harness = start(task("f"));
    call(&mut harness, "nested", &[1]);
    send_from(&mut harness, "s.0.f", calls_of("one", &[1]));
    assert!(ask(&mut harness, "f", true));
    call(&mut harness, "one", &[2]);

    assert!(ask(&mut harness, "s.0.f", false));
    send_from(&mut harness, "s.0.f", calls_of("one", &[2]));
    confirm_cancel(&mut harness, "s.0.s.0.t");
    assert_eq!(harness.running_paths(), ["f", "s.0.f", "s.0.s.1.t"]);
    harness.succeed("s.0.s.1.t", &[]);
    confirm_cancel(&mut harness, "s.0.f");
    assert_eq!(harness.running_paths(), ["f", "s.1.t"]);
}
