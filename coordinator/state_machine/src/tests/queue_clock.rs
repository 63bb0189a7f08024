//! How long steps wait for a worker, as the leader measures it.

use dagmar_scheduler::query::QueueClock;
use dagmar_types::lease::TrialStatus;
use dagmar_types::time::{Span, WallTime};

use super::builder::{graph, task};
use super::harness::{Harness, WORKER, outcome};
use crate::command::Command;

#[test]
fn a_step_waits_from_being_ready_until_it_is_leased() {
    let mut harness = Harness::new(1);
    let mut clock = QueueClock::default();
    let mut waits = vec![];
    let mut apply = |harness: &mut Harness, seconds, command| {
        harness.time = Span::from_secs(seconds).0;
        harness.apply(vec![command]);
        let report = |wait: Span| waits.push(wait.as_std().as_secs());
        clock.on_applied(
            &harness.state,
            &harness.applied.effects,
            WallTime(0),
            report,
        );
        clock
            .waiting_since(&harness.state)
            .map(|time| time.0 / 1_000_000 % 100)
    };

    // Such a step is never prefetched.
    let graph = graph(&[task("a").non_idempotent()]);
    for (seconds, waiting_since) in [(10, None), (20, Some(20)), (30, Some(20))] {
        let submission = Command::Submit(harness.submission(&format!("r{seconds}"), &graph, &[]));
        harness.expect_run(&graph);
        assert_eq!(apply(&mut harness, seconds, submission), waiting_since);
    }

    let (fence, _) = harness.running.pop_first().unwrap();
    let outcomes = vec![outcome(fence, TrialStatus::Succeeded, &[])];
    let finish = Command::Outcomes {
        worker: WORKER,
        outcomes,
    };
    assert_eq!(apply(&mut harness, 45, finish), Some(30));
    assert_eq!(waits, [0, 25]);
}
