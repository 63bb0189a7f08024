//! Known calls that must not run again although they failed, or must although they succeeded.

use dagmar_run_log::RunLogEntry;
use dagmar_run_log::retry::RetrySelection;
use dagmar_types::lease::{Call, StepRequest};

use super::{
    RUN, call, call_of, confirm_cancel, define, deliveries, key, make, raise_in_function, retried,
    return_from_function, send, start,
};
use crate::tests::builder::task;
use crate::tests::harness::Harness;
use crate::tests::retry::retried_with;

/// Tries a case with a second attempt of the function, and with a retry of the run.
fn across_retries(before: impl Fn(&mut Harness), after: impl Fn(&mut Harness)) {
    let mut harness = start(task("f").attempts(2));
    before(&mut harness);
    raise_in_function(&mut harness);
    after(&mut harness);

    let mut harness = start(task("f"));
    before(&mut harness);
    harness.fail("f");
    // A generation that makes no calls must pass on what it knows.
    let mut idle = retried(&harness);
    idle.fail("f");
    after(&mut retried(&idle));
}

fn repetition() -> Call {
    Call {
        repeats: Some(key(1)),
        ..call_of("once", 2)
    }
}

fn decline_and_repeat(harness: &mut Harness) {
    call(harness, "once", &[1]);
    harness.fail("s.0.pay");
    make(harness, repetition());
}

fn keyed(definition: &str, number: u8, argument: u8) -> Call {
    Call {
        key: key(number),
        ..call_of(definition, argument)
    }
}

/// Makes a call of a function that has seen this many ends.
fn make_after(harness: &mut Harness, ends_seen: u64, call: Call) {
    let call = StepRequest::Call(Call { ends_seen, ..call });
    send(harness, vec![define("one"), define("once"), call]);
}

/// What the function is told after a retry that names one step.
fn kept_by_retry_of(harness: &Harness, step: &str) -> String {
    let graph = harness.state.graph(RUN).unwrap();
    let selection = RetrySelection::Named([step.to_owned()].into_iter().collect());
    deliveries(&retried_with(harness, graph, &[], selection).unwrap())
}

#[test]
fn a_payment_does_not_run_beside_its_repetition() {
    let mut harness = start(task("f").attempts(2));
    decline_and_repeat(&mut harness);
    raise_in_function(&mut harness);

    call(&mut harness, "once", &[1]);
    make(&mut harness, repetition());
    assert_eq!(deliveries(&harness), "1 failed");
    assert_eq!(harness.running_paths(), ["s.1.pay", "f"]);
}

#[test]
fn only_the_last_try_of_a_payment_runs_again() {
    let before = |harness: &mut Harness| {
        decline_and_repeat(harness);
        harness.fail("s.1.pay");
    };
    across_retries(before, |harness| {
        call(harness, "once", &[1]);
        make(harness, repetition());
        assert_eq!(deliveries(harness), "1 failed");
        assert_eq!(harness.running_paths(), ["f", "s.1.pay"]);
    });
}

#[test]
fn a_cancelled_payment_does_not_run_after_its_repetition() {
    let before = |harness: &mut Harness| {
        let first = StepRequest::Call(call_of("once", 1));
        send(
            harness,
            vec![define("once"), first, StepRequest::Cancel(key(1))],
        );
        make(harness, repetition());
        harness.succeed("s.1.pay", &[]);
    };
    across_retries(before, |harness| {
        call(harness, "once", &[1]);
        make(harness, repetition());
        assert_eq!(deliveries(harness), "1 unknown, 2 succeeded");
        assert_eq!(harness.running_paths(), ["f"]);
    });
}

#[test]
fn a_call_runs_again_if_its_function_had_seen_a_success_that_does() {
    let mut harness = start(task("f"));
    call(&mut harness, "one", &[1, 2, 3]);
    harness.fail("s.2.t");
    harness.succeed("s.0.t", &[]);
    make_after(&mut harness, 1, call_of("one", 4));
    make_after(&mut harness, 2, call_of("one", 5));
    let consumer = Call {
        producers: vec![key(1)],
        ..call_of("one", 6)
    };
    make_after(&mut harness, 0, consumer);
    for path in ["s.1.t", "s.3.t", "s.4.t", "s.5.t"] {
        harness.succeed(path, &[]);
    }
    harness.fail("f");

    let all = "1 succeeded, 2 succeeded, 4 succeeded, 5 succeeded, 6 succeeded";
    assert_eq!(kept_by_retry_of(&harness, "s.2"), all);
    assert_eq!(
        kept_by_retry_of(&harness, "s.0"),
        "2 succeeded, 4 succeeded"
    );

    // The next generation numbers the ends anew, without the failure.
    let mut idle = retried(&harness);
    idle.fail("f");
    assert_eq!(kept_by_retry_of(&idle, "s.0"), "2 succeeded, 4 succeeded");
    assert!(kept_by_retry_of(&idle, "s.1").contains("5 succeeded"));
}

#[test]
fn a_call_runs_again_after_a_new_one_that_replaces_what_it_had_seen() {
    let mut harness = start(task("f"));
    call(&mut harness, "one", &[1]);
    harness.succeed("s.0.t", &[]);
    make_after(&mut harness, 1, call_of("one", 2));
    harness.succeed("s.1.t", &[]);
    harness.fail("f");

    let mut retry = retried(&harness);
    call(&mut retry, "one", &[7]);
    retry.succeed("s.2.t", &[]);
    make_after(&mut retry, 3, call_of("one", 2));
    assert_eq!(retry.running_paths(), ["f", "s.3.t"]);

    // The new call may have overwritten what the one that it replaced had written.
    retry.succeed("s.3.t", &[]);
    retry.fail("f");
    let mut reverted = retried(&retry);
    call(&mut reverted, "one", &[1]);
    assert_eq!(reverted.running_paths(), ["f", "s.4.t"]);
}

#[test]
fn a_new_first_call_keeps_the_others_in_their_order() {
    let mut harness = start(task("f"));
    for number in 1..=3 {
        make(&mut harness, call_of("one", number));
        harness.succeed(&format!("s.{}.t", number - 1), &[]);
    }
    harness.fail("f");

    // This attempt does not get as far as the calls 2 and 3.
    let mut harness = retried(&harness);
    make_after(&mut harness, 0, call_of("one", 4));
    harness.succeed("s.3.t", &[]);
    make(&mut harness, call_of("one", 1));
    harness.fail("f");

    let before_last = "4 succeeded, 1 succeeded, 2 succeeded";
    assert_eq!(kept_by_retry_of(&harness, "s.2"), before_last);
    assert_eq!(kept_by_retry_of(&harness, "s.0"), "4 succeeded");
    assert_eq!(kept_by_retry_of(&harness, "s.3"), "");
}

#[test]
fn a_key_hides_other_arguments_only_until_the_function_learns_something_new() {
    let make_all = |harness: &mut Harness, ends_seen: u64, fallback: u8| {
        make_after(harness, ends_seen, keyed("one", 1, fallback));
        make_after(harness, ends_seen, keyed("one", 2, 7));
        make_after(harness, ends_seen, keyed("once", 3, fallback));
    };
    let consumer = || Call {
        producers: vec![key(1)],
        ..keyed("one", 4, 7)
    };
    let mut harness = start(task("f"));
    call(&mut harness, "one", &[9]);
    harness.fail("s.0.t");
    make_all(&mut harness, 1, 0);
    for path in ["s.1.t", "s.2.t", "s.3.pay"] {
        harness.succeed(path, &[]);
    }
    make_after(&mut harness, 1, consumer());
    harness.succeed("s.4.t", &[]);

    // After a loss the failure stays, so the keys hold.
    harness.lose_trial("f");
    make_all(&mut harness, 1, 5);
    assert_eq!(harness.running_paths(), ["f"]);

    harness.fail("f");
    let mut harness = retried(&harness);
    call(&mut harness, "one", &[9]);
    harness.succeed("s.0.t", &[]);
    make_all(&mut harness, 5, 8);
    assert!(deliveries(&harness).ends_with("9 succeeded, 2 succeeded, 3 succeeded"));
    assert_eq!(harness.input("s.5.t", "x").as_deref(), Some("8"));

    harness.succeed("s.5.t", &[]);
    make_after(&mut harness, 5, consumer());
    harness.succeed("s.6.t", &[]);
    return_from_function(&mut harness);
    harness.fail("after");
    assert_eq!(retried(&harness).running_paths(), ["after"]);
}

#[test]
fn the_fallback_for_a_cancelled_call_does_not_outlast_a_loss() {
    for ends_in_between in [false, true] {
        let mut harness = start(task("f"));
        call(&mut harness, "one", &[9]);
        send(&mut harness, vec![StepRequest::Cancel(key(9))]);
        confirm_cancel(&mut harness, "s.0.t");
        make_after(&mut harness, 0, keyed("one", 1, 0));

        harness.lose_trial("f");
        call(&mut harness, "one", &[9]);
        harness.succeed("s.0.t", &[]);
        if ends_in_between {
            harness.succeed("s.1.t", &[]);
        }
        make_after(&mut harness, 2, keyed("one", 1, 9));
        if !ends_in_between {
            harness.succeed("s.1.t", &[]);
        }
        assert_eq!(deliveries(&harness), "9 succeeded");
        assert_eq!(harness.input("s.2.t", "x").as_deref(), Some("9"));
    }
}

#[test]
fn a_cancelled_call_is_recorded_with_the_arguments_that_it_ran_with() {
    for (stops_in_time, label) in [(false, "x=1"), (true, "x=9")] {
        let mut harness = start(task("f"));
        call(&mut harness, "one", &[1]);
        send(&mut harness, vec![StepRequest::Cancel(key(1))]);
        harness.lose_trial("f");
        make_after(
            &mut harness,
            0,
            Call {
                key: key(1),
                ..call_of("one", 9)
            },
        );
        if stops_in_time {
            confirm_cancel(&mut harness, "s.0.t");
        }
        harness.succeed("s.0.t", &[]);

        let mut records = harness.state.node_records(RUN).unwrap();
        assert!(
            records
                .any(|entry| matches!(entry, RunLogEntry::Frame(frame) if *frame.label == *label))
        );
    }
}
