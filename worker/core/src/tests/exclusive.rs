//! Exclusive trials: each acknowledged heartbeat moves their deadline, and starts depend on it.

use dagmar_common::graph::ExecutionGuarantees;

use super::*;

fn exclusive(fence: u64, path: &str) -> Start {
    let mut start = process(fence, path, 1_000);
    let care = ExecutionGuarantees { exclusive: true, once: false };
    start.task = Arc::new(Task { care, ..(*start.task).clone() });
    start
}

/// An agent whose hello was answered at second 0; it sent its first heartbeat then.
fn connected() -> Desk {
    let mut desk = Desk::new();
    desk.connect(None);
    desk.answered(&[]);
    desk.check("hello, beat");
    desk
}

#[test]
fn an_exclusive_trial_starts_only_before_its_deadline() {
    let mut desk = connected();
    desk.reported(ToWorker::Start(vec![exclusive(1, "a"), process(2, "b", 2_000)]));
    desk.check("runs 2");
    desk.ends(2, Ending::Succeeded);
    desk.passes(1);
    desk.check("outcomes 2:Succeeded");
    // The deadline counts from the sending of the heartbeat, not from its acknowledgement.
    desk.seconds = 4;
    desk.reported(ToWorker::HeartbeatAcknowledged { number: 1 });
    desk.check("until 22.7, runs 1");
    desk.ends(1, Ending::Succeeded);
    desk.seconds = 22;
    desk.hears(AgentInput::Disconnected { stream: StreamNo(1) });
    desk.connect(None);
    desk.answered(&[(1, Verdict::Report)]);
    desk.reported(ToWorker::Start(vec![exclusive(3, "c")]));
    desk.check(
        "outcomes 1:Succeeded, hello 1=Finished 2=Finished, outcomes 1:Succeeded 2:Succeeded, beat",
    );
    desk.reported(ToWorker::Recorded(vec![Fence(1), Fence(2)]));
    desk.check("forgets [1, 2]");
    desk.reported(ToWorker::HeartbeatAcknowledged { number: 2 });
    desk.check("until 44.7, runs 3");
}

#[test]
fn trials_with_special_care_are_not_dispatched_ahead() {
    let mut desk = Desk::ready();
    let mut once = process(2, "b", 1_000);
    let care = ExecutionGuarantees { exclusive: false, once: true };
    once.task = Arc::new(Task { care, ..(*once.task).clone() });
    desk.reported(ToWorker::Start(vec![
        process(1, "a", 1_500),
        once,
        exclusive(3, "c"),
        process(4, "d", 2_000),
    ]));
    desk.check("runs 1");
    desk.ends(1, Ending::Succeeded);
    // Both start at once; the trial without special care waits behind them at the supervisor.
    desk.check("runs 2, runs 3, runs 4");
}

#[test]
fn unknown_and_repeated_acknowledgements_move_no_deadline() {
    let mut desk = connected();
    desk.reported(ToWorker::HeartbeatAcknowledged { number: 7 });
    desk.check("");
    desk.passes(5);
    desk.reported(ToWorker::HeartbeatAcknowledged { number: 2 });
    desk.check("beat, until 27.7");
    let mut desk = connected();
    desk.passes(5);
    desk.reported(ToWorker::HeartbeatAcknowledged { number: 2 });
    desk.reported(ToWorker::HeartbeatAcknowledged { number: 1 });
    desk.check("beat, until 27.7");
}

#[test]
fn in_the_process_of_its_only_coordinator_there_is_no_deadline() {
    let mut desk = Desk::ready();
    desk.reported(ToWorker::Start(vec![exclusive(1, "a")]));
    desk.check("runs 1");
    desk.passes(5);
    desk.reported(ToWorker::HeartbeatAcknowledged { number: 1 });
    desk.check("beat");
}
