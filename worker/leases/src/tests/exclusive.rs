//! Exclusive trials: each acknowledged heartbeat moves their deadline, and starts depend on it.

use dagmar_types::graph::ExecutionGuarantees;

use super::*;

fn exclusive(fence: u64, path: &str) -> StartTrial {
    let mut start = process(fence, path, 1_000);
    let guarantees = ExecutionGuarantees {
        exclusive: true,
        at_most_once: false,
    };
    start.task = Arc::new(Task {
        guarantees,
        ..(*start.task).clone()
    });
    start
}

/// An agent whose hello was answered at second 0; it sent its first heartbeat then.
fn connected() -> Harness {
    let mut harness = Harness::new();
    harness.connect(None);
    harness.respond_to_hello(&[]);
    harness.assert_actions("hello, beat");
    harness
}

#[test]
fn an_exclusive_trial_starts_only_before_its_deadline() {
    let mut harness = connected();
    harness.message_count(ToWorker::Start(vec![
        exclusive(1, "a"),
        process(2, "b", 2_000),
    ]));
    harness.assert_actions("runs 2");
    harness.end_process(2, TrialStatus::Succeeded);
    harness.advance(1);
    harness.assert_actions("outcomes 2:Succeeded");

    // The deadline counts from the sending of the heartbeat, not from its acknowledgement.
    harness.seconds = 4;
    harness.message_count(ToWorker::HeartbeatAck { number: 1 });
    harness.assert_actions("until 22.7, runs 1");
    assert!(harness.agent.has_exclusive_trials());
    harness.end_process(1, TrialStatus::Succeeded);
    assert!(!harness.agent.has_exclusive_trials());
    harness.seconds = 22;
    harness.feed(AgentInput::Disconnected {
        stream: StreamNo(1),
    });
    harness.connect(None);
    harness.respond_to_hello(&[(1, LeaseVerdict::Report)]);
    harness.message_count(ToWorker::Start(vec![exclusive(3, "c")]));
    harness.assert_actions(
        "outcomes 1:Succeeded, hello 1=Finished 2=Finished, outcomes 1:Succeeded 2:Succeeded, beat",
    );
    harness.message_count(ToWorker::Recorded(vec![Fence(1), Fence(2)]));
    harness.assert_actions("forgets [1, 2]");
    harness.message_count(ToWorker::HeartbeatAck { number: 2 });
    harness.assert_actions("until 44.7, runs 3");
}

#[test]
fn exclusive_and_non_idempotent_trials_are_not_dispatched_ahead() {
    let mut harness = Harness::ready();
    let mut non_idempotent = process(2, "b", 1_000);
    let guarantees = ExecutionGuarantees {
        exclusive: false,
        at_most_once: true,
    };
    non_idempotent.task = Arc::new(Task {
        guarantees,
        ..(*non_idempotent.task).clone()
    });
    harness.message_count(ToWorker::Start(vec![
        process(1, "a", 1_500),
        non_idempotent,
        exclusive(3, "c"),
        process(4, "d", 2_000),
    ]));
    harness.assert_actions("runs 1");
    harness.end_process(1, TrialStatus::Succeeded);

    // Both start at once; the trial without guarantees waits behind them at the supervisor.
    harness.assert_actions("runs 2, runs 3, runs 4");
}

#[test]
fn unknown_and_repeated_acknowledgements_move_no_deadline() {
    let mut harness = connected();
    harness.message_count(ToWorker::HeartbeatAck { number: 7 });
    harness.assert_actions("");
    harness.advance(5);
    harness.message_count(ToWorker::HeartbeatAck { number: 2 });
    harness.assert_actions("beat, until 27.7");
    let mut harness = connected();
    harness.advance(5);
    harness.message_count(ToWorker::HeartbeatAck { number: 2 });
    harness.message_count(ToWorker::HeartbeatAck { number: 1 });
    harness.assert_actions("beat, until 27.7");
}

#[test]
fn an_in_process_worker_has_no_exclusive_deadline() {
    let mut harness = Harness::ready();
    harness.message_count(ToWorker::Start(vec![exclusive(1, "a")]));
    harness.assert_actions("runs 1");
    harness.advance(5);
    harness.message_count(ToWorker::HeartbeatAck { number: 1 });
    harness.assert_actions("beat");
}
