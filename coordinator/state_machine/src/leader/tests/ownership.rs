//! Reports of a worker about leases of others, and more reports than the leader keeps.

use dagmar_types::ids::ClusterId;
use dagmar_types::limits::WORKER_STREAMS_MAX;

use super::*;

/// A leader with two leases at the worker of stream 1, and another worker on stream 2.
fn with_second_worker() -> Harness {
    let mut harness = Harness::ready();
    harness.submit(2);
    harness.send_hello_as(WorkerId(8), 2, 1, &[]);
    harness.confirm();
    for _ in 0..3 {
        harness.apply();
    }
    harness.actions.clear();
    harness
}

fn started(fences: std::ops::Range<u64>) -> FromWorker {
    let trials = fences.map(|fence| StartedTrial {
        fence: Fence(fence),
        started_at: WallTime(5),
    });
    FromWorker::Started(trials.collect())
}

fn large_outcomes(count: usize) -> FromWorker {
    let large = Outcome {
        last_lines: "x".repeat(OUTCOME_BYTES_MAX - 100).into(),
        ..outcome(99)
    };
    FromWorker::Outcomes(vec![large; count])
}

#[test]
fn outcomes_for_leases_of_another_worker_are_refused() {
    let mut harness = with_second_worker();
    harness.send_message(2, outcomes(&[1]));
    harness.send_message(1, outcomes(&[1]));
    harness.actions.clear();
    harness.apply();
    harness.assert_actions("1: recorded [1], 2: refused [1]");
}

#[test]
fn a_worker_cannot_report_the_start_of_a_foreign_lease() {
    let mut harness = with_second_worker();
    harness.send_message(2, started(1..3));
    assert!(harness.running_trials().is_empty());
    harness.turn(vec![LeaderInput::StreamClosed {
        stream: StreamNo(2),
    }]);
    assert!(harness.running_trials().is_empty());
}

#[test]
fn too_many_started_trials_close_the_stream() {
    let mut harness = Harness::ready();
    let limit = WORKER_FENCES_MAX as u64;
    harness.send_message(1, started(0..limit));
    harness.assert_actions("");
    harness.send_message(1, started(limit..limit + 1));
    harness.assert_actions("closes 1 LimitExceeded");
}

#[test]
fn reports_that_outrun_the_log_close_the_stream() {
    let mut harness = Harness::ready();
    let count = WORKER_REPORTS_BYTES_MAX / OUTCOME_BYTES_MAX + 1;
    for _ in 0..2 {
        harness.send_message(1, large_outcomes(count));
        harness.apply();
    }

    harness.send_message(1, large_outcomes(count));
    assert!(
        !harness
            .actions
            .iter()
            .any(|action| action.starts_with("closes"))
    );

    harness.actions.clear();
    harness.send_message(1, large_outcomes(1));
    harness.assert_actions("closes 1 LimitExceeded");
}

#[test]
fn unanswered_hellos_hold_bounded_memory() {
    let mut harness = Harness::new();
    let streams = WORKER_STREAMS_MAX as u64;
    for stream in 1..=streams + 1 {
        harness.send_hello(stream, stream, &[]);
    }
    harness.assert_actions(&format!("closes {} LimitExceeded", streams + 1));

    harness.send_message(
        1,
        large_outcomes(HELLO_BACKLOG_BYTES_MAX / OUTCOME_BYTES_MAX + 1),
    );
    harness.assert_actions("closes 1 LimitExceeded");
}

#[test]
fn outcomes_from_before_a_restore_are_accepted() {
    let mut harness = Harness::ready();
    harness.submit(1);
    for (stream, cluster) in [(2, 5), (3, 6)] {
        harness.apply_all(vec![Command::Restored {
            cluster: ClusterId(cluster << 64),
        }]);
        let worker = harness.state.scoped_worker_id(WORKER);
        assert!(
            harness.state.worker_no(worker).is_none(),
            "the worker is new to this cluster"
        );

        harness.send_hello_as(worker, stream, 1, &[(1, LeaseState::Finished)]);
        harness.confirm();
        for _ in 0..3 {
            harness.apply();
        }
        harness.actions.clear();
    }

    let worker = harness
        .state
        .worker_no(harness.state.scoped_worker_id(WORKER))
        .unwrap();
    assert!(
        harness.state.has_lease_in(worker, &Default::default()),
        "it may upload its files"
    );

    harness.send_message(3, outcomes(&[1]));
    harness.assert_actions("proposes Outcomes 1");
    harness.apply();
    harness.assert_actions("proposes Ready, 3: recorded [1]");
}
