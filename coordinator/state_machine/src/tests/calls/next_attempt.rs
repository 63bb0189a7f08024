//! Whether the next attempt of a function replays, starts afresh, or does not start.

use dagmar_interpreter::retry::RetryError;
use dagmar_run_log::retry::RetrySelection;
use dagmar_types::ids::Digest;
use dagmar_types::lease::{Call, ExitReason, StepRequest, TrialStatus};

use super::{
    RUN, call, call_of, confirm_cancel, deliveries, key, make, raise_in_function, reason, retried,
    return_from_function, send, start,
};
use crate::tests::builder::task;
use crate::tests::harness::Harness;
use crate::tests::retry::retried_with;

/// The idempotency key of a step is made of this.
fn identity(harness: &Harness, path: &str) -> Digest {
    let name = &harness.running[&harness.fence(path)].name;
    name.call_identity.unwrap()
}

fn end_function(harness: &mut Harness, reason: ExitReason) {
    harness.finish(harness.fence("f"), TrialStatus::Failed(reason), &[]);
}

/// The first call succeeds, and the function undoes it after the second has failed.
fn compensate(harness: &mut Harness, definition: &str, step: &str) -> Digest {
    call(harness, definition, &[1]);
    let first = identity(harness, step);
    harness.succeed(step, &[]);
    make(harness, call_of("one", 2));
    harness.fail("s.1.t");
    let undo = Call {
        is_unwinding: true,
        ..call_of("one", 3)
    };
    make(harness, undo);
    harness.succeed("s.2.t", &[]);
    first
}

#[test]
fn a_function_that_has_raised_makes_its_calls_again_with_new_keys() {
    let mut harness = start(task("f").attempts(2));
    let first = compensate(&mut harness, "one", "s.0.t");
    call(&mut harness, "one", &[4]);
    raise_in_function(&mut harness);

    // The new calls wait until the old ones have stopped.
    call(&mut harness, "one", &[1]);
    assert_eq!(harness.running_paths(), ["s.3.t", "f"]);
    confirm_cancel(&mut harness, "s.3.t");
    assert_eq!(deliveries(&harness), "");
    let second = identity(&harness, "s.4.t");
    assert_ne!(first, second);

    // The new key lasts, and the old compensation no longer counts.
    harness.fail("s.4.t");
    raise_in_function(&mut harness);
    let mut harness = retried(&harness);
    call(&mut harness, "one", &[1]);
    assert_eq!(identity(&harness, "s.4.t"), second);
    harness.succeed("s.4.t", &[]);
    return_from_function(&mut harness);
    assert_eq!(reason(&harness, "s"), "");
}

#[test]
fn a_fresh_start_repeats_no_effect() {
    let mut harness = start(task("f").attempts(2));
    call(&mut harness, "once", &[1, 2, 3]);
    let declined = identity(&harness, "s.2.pay");
    harness.succeed("s.0.pay", &[]);
    harness.lose_trial("s.1.pay");
    harness.fail("s.2.pay");
    raise_in_function(&mut harness);

    call(&mut harness, "once", &[1, 2, 3]);
    assert_eq!(deliveries(&harness), "1 succeeded, 2 unknown");
    assert_eq!(harness.running_paths(), ["f", "s.2.pay"]);
    assert_eq!(identity(&harness, "s.2.pay"), declined);
}

#[test]
fn a_function_that_has_not_raised_replays_unless_it_was_unwinding() {
    let ends: [fn(&mut Harness); 4] = [
        |harness| harness.lose_trial("f"),
        |harness| end_function(harness, ExitReason::TimeLimit),
        |harness| end_function(harness, ExitReason::OutOfMemory),
        |harness| end_function(harness, ExitReason::Signal(9)),
    ];
    for end in ends {
        let mut harness = start(task("f").attempts(2));
        compensate(&mut harness, "one", "s.0.t");
        end(&mut harness);
        assert_eq!(harness.run_result(RUN), "run ✗");
        assert!(reason(&harness, "f").contains("--step s`"));

        // This function has caught the exception, and gone on.
        let mut harness = start(task("f").attempts(2));
        compensate(&mut harness, "one", "s.0.t");
        make(&mut harness, call_of("one", 4));
        end(&mut harness);
        assert_eq!(deliveries(&harness), "1 succeeded, 2 failed, 3 succeeded");
    }
}

#[test]
fn the_loss_of_a_function_does_not_cancel_its_compensation() {
    let mut harness = start(task("f"));
    call(&mut harness, "one", &[1]);
    let undo = Call {
        is_unwinding: true,
        ..call_of("one", 2)
    };
    make(&mut harness, undo);
    harness.lose_trial("f");
    assert_eq!(harness.cancels, [harness.fence("s.0.t")]);

    confirm_cancel(&mut harness, "s.0.t");
    harness.succeed("s.1.t", &[]);
    assert_eq!(harness.run_result(RUN), "run ✗");
}

#[test]
fn an_effect_that_may_have_been_undone_is_not_replayed() {
    let mut harness = start(task("f").attempts(2));
    compensate(&mut harness, "once", "s.0.pay");
    raise_in_function(&mut harness);
    assert_eq!(harness.run_result(RUN), "run ✗");
    assert!(reason(&harness, "f").contains("while it unwound"));
}

#[test]
fn a_retry_of_a_function_that_has_unwound_must_name_it() {
    let mut harness = start(task("f"));
    call(&mut harness, "one", &[1]);
    let first = identity(&harness, "s.0.t");
    harness.succeed("s.0.t", &[]);
    make(&mut harness, call_of("one", 2));
    harness.succeed("s.1.t", &[]);
    let unwinding_call = Some(key(2));
    send(&mut harness, vec![StepRequest::Raised { unwinding_call }]);
    harness.fail("f");

    let graph = harness.state.graph(RUN).unwrap();
    let refusal = retried_with(&harness, graph, &[], RetrySelection::Failed).err();
    assert!(matches!(refusal, Some(RetryError::Unwound { .. })));

    for name in ["s", "f", "s.0"] {
        let selection = RetrySelection::Named([name.to_owned()].into_iter().collect());
        let mut next = retried_with(&harness, graph, &[], selection).unwrap();
        assert_eq!(deliveries(&next), "");
        call(&mut next, "one", &[1]);
        assert_ne!(identity(&next, "s.0.t"), first);

        next.succeed("s.0.t", &[]);
        raise_in_function(&mut next);
        assert_eq!(deliveries(&retried(&next)), "1 succeeded");
    }
}

#[test]
fn a_retry_that_fails_without_a_new_call_says_how_to_repeat_them() {
    let mut harness = start(task("f"));
    call(&mut harness, "one", &[1]);
    harness.succeed("s.0.t", &[]);
    raise_in_function(&mut harness);
    assert_eq!(reason(&harness, "f"), "");

    let mut harness = retried(&harness);
    call(&mut harness, "one", &[1]);
    raise_in_function(&mut harness);
    assert!(reason(&harness, "f").contains("dagmar retry run-1 --step s`"));
}
