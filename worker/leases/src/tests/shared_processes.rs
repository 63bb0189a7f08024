//! Tests of trials that share the CPUs of a process: together, or one after another.

use dagmar_types::graph::{Function, PythonFunction, TaskCommand};
use dagmar_types::lease::LeaseState::{self, Gone, Queued, Running};

use super::*;

/// A trial in the process of fence 1.
fn item(fence: u64, cpu_millis: u32, concurrency: Option<u32>) -> StartTrial {
    let mut start = process(fence, &format!("p{fence}"), cpu_millis);
    start.process = Some(Fence(1));
    let function = PythonFunction {
        concurrency,
        ..PythonFunction::default()
    };
    Arc::make_mut(&mut start.task).function = Function::Process(TaskCommand::Python(function));
    start
}

#[test]
fn a_shared_process_has_its_cpus_until_its_last_trial_ends() {
    let item = |fence| item(fence, 2_000, Some(2));
    let mut other = process(2, "other", 1_000);
    other.name.namespace = "etl".parse().unwrap();

    let mut harness = Harness::ready();
    harness.message_count(ToWorker::Start(vec![item(1), other, item(3)]));
    assert_eq!(states(&harness), [Running, Queued, Running]);

    harness.feed(AgentInput::ProcessStopped { fence: Fence(1) });
    assert_eq!(states(&harness), [Gone, Queued, Running]);
    harness.feed(AgentInput::ProcessStopped { fence: Fence(3) });
    assert_eq!(states(&harness), [Gone, Running, Gone]);
}

fn states(harness: &Harness) -> Vec<LeaseState> {
    Vec::from_iter(harness.agent.fences().iter().map(|held| held.state))
}

#[test]
fn a_prefetched_trial_waits_for_its_process_which_keeps_its_cpu() {
    let mut harness = Harness::ready();
    harness.message_count(ToWorker::Start(vec![
        item(1, 1_000, None),
        process(2, "running", 1_000),
        process(3, "queued", 1_000),
        item(4, 1_000, None),
    ]));
    harness.assert_actions("prefetches 4, runs 1, runs 2");

    harness.feed(AgentInput::ProcessStopped { fence: Fence(1) });
    assert_eq!(states(&harness), [Gone, Running, Queued, Running]);
    harness.feed(AgentInput::ProcessStopped { fence: Fence(4) });
    assert_eq!(states(&harness), [Gone, Running, Running, Gone]);
}

#[test]
fn a_process_frees_its_cpus_if_its_next_trial_is_recalled_as_it_ends() {
    let mut harness = Harness::ready();
    harness.message_count(ToWorker::Start(vec![
        item(1, 2_000, None),
        item(2, 2_000, None),
        process(3, "other", 2_000),
    ]));
    let recall = harness.input(ToWorker::Recall(vec![Fence(2)]));
    harness.turn(vec![AgentInput::ProcessStopped { fence: Fence(1) }, recall]);
    assert_eq!(states(&harness), [Gone, Gone, Running]);
}

#[test]
fn a_prefetched_trial_waits_for_a_process_of_an_earlier_daemon() {
    let mut harness = Harness::new();
    harness.agent.restore([RecoveredLease {
        fence: Fence(1),
        tenant: Default::default(),
        run: RunNo(1),
        path: "p1".into(),
        cpu_millis: 1_000,
        sequential_process: Some(Fence(1)),
        state: RecoveredState::Running { stopping: None },
    }]);
    harness.connect(Some(Session(1)));
    harness.message_count(ToWorker::Start(vec![item(2, 1_000, None)]));
    assert_eq!(states(&harness), [Running, Queued]);
    harness.feed(AgentInput::ProcessStopped { fence: Fence(1) });
    assert_eq!(states(&harness), [Gone, Running]);
}
