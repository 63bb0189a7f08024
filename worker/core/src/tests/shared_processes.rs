//! Tests of trials with `concurrency`, which share the CPUs of a process.

use dagmar_common::lease::LeaseState::{Gone, Queued, Running};

use super::*;

#[test]
fn a_shared_process_has_its_cpus_until_its_last_trial_ends() {
    let item = |fence| StartTrial {
        process: Some(Fence(1)),
        ..process(fence, &format!("p{fence}"), 2_000)
    };
    let mut other = process(2, "other", 1_000);
    other.name.namespace = "etl".parse().unwrap();
    let states =
        |harness: &Harness| Vec::from_iter(harness.agent.fences().iter().map(|held| held.state));

    let mut harness = Harness::ready();
    harness.message_count(ToWorker::Start(vec![item(1), other, item(3)]));
    assert_eq!(states(&harness), [Running, Queued, Running]);

    harness.feed(AgentInput::ProcessStopped { fence: Fence(1) });
    assert_eq!(states(&harness), [Gone, Queued, Running]);
    harness.feed(AgentInput::ProcessStopped { fence: Fence(3) });
    assert_eq!(states(&harness), [Gone, Running, Gone]);
}
