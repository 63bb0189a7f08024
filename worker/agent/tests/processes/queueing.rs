//! Tests of trials that wait for CPUs at the supervisor: they start in order, unless they are
//! cancelled.

use std::time::Duration;

use dagmar_types::ids::Fence;
use dagmar_types::lease::TrialStatus;
use dagmar_types::time::Span;

use crate::fixture::{Fixture, script, with_time_limit};

pub fn concurrency_is_limited_by_cpus() {
    let mut fixture = Fixture::with_cpus(2_000, |_| ());
    let text = "touch on.$DAGMAR_FENCE; ls -d on.* | wc -l; sleep 0.02; rm on.$DAGMAR_FENCE";
    let starts: Vec<_> = (1..=12).map(|fence| script(fence, text)).collect();
    fixture.run(&starts);
    for fence in 1..=12 {
        let outcome = fixture.outcome(fence);
        let log = fixture.log(&outcome);
        let concurrent: usize = log[0].trim().parse().unwrap_or_else(|_| panic!("{log:?}"));
        assert!((1..=2).contains(&concurrent), "{concurrent} ran at once");
    }
}

pub fn queued_trials_start_in_order() {
    let mut fixture = Fixture::with_cpus(1_000, |_| ());
    // The first fifteen as one batch, the others later.
    let starts: Vec<_> = (1..=20)
        .map(|fence| script(fence, "echo $DAGMAR_FENCE >> ran"))
        .collect();
    fixture.run(&starts[..15]);
    fixture.run(&starts[15..]);
    let outcomes: Vec<_> = (1..=20).map(|fence| fixture.outcome(fence)).collect();
    assert!(
        outcomes.is_sorted_by_key(|outcome| outcome.started_at),
        "{outcomes:?}"
    );

    let expected: String = (1..=20).map(|fence| format!("{fence}\n")).collect();
    assert_eq!(
        std::fs::read_to_string(fixture.file("ran")).unwrap(),
        expected
    );
}

pub fn a_queued_trial_can_be_cancelled_and_uses_no_time_limit() {
    let mut fixture = Fixture::with_cpus(1_000, |_| ());
    fixture.run(&[
        script(1, "sleep 1000"),
        script(2, "touch ran"),
        script(3, "touch ran"),
        with_time_limit(script(4, "true"), Span::from_millis(500)),
    ]);
    fixture.wait_until_started(1);
    fixture.executor().cancel(&[Fence(2)]);
    fixture.executor().kill(&[Fence(3)]);
    assert!(!fixture.returned(2) && !fixture.returned(3));

    // Longer than the time limit of the queued trial, which does not count yet.
    std::thread::sleep(Duration::from_millis(700));
    fixture.executor().cancel(&[Fence(1)]);
    assert_eq!(fixture.outcome(1).status, TrialStatus::Cancelled);
    assert_eq!(fixture.outcome(4).status, TrialStatus::Succeeded);
    assert!(!fixture.file("ran").exists());
    fixture.wait_for_no_processes();
}

pub fn a_shutdown_starts_no_queued_trial() {
    let mut fixture = Fixture::with_cpus(1_000, |_| ());
    fixture.run(&[
        script(1, "sleep 1000"),
        script(2, "touch ran"),
        script(3, "touch ran"),
    ]);
    fixture.wait_until_started(1);
    fixture.executor().shut_down();
    assert!(fixture.returned(1));
    assert!(!fixture.returned(2) && !fixture.returned(3));
    assert!(!fixture.file("ran").exists());
    fixture.wait_for_no_processes();
}
