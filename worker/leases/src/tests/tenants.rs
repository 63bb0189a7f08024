//! Tests of a worker that runs the steps of several namespaces.

use dagmar_types::lease::LeaseState::{self, Gone, Queued, Running};
use dagmar_types::namespace::NamespaceSet;

use super::*;

fn start_in(harness: &mut Harness, namespaces: &[&str]) {
    let starts = (1..).zip(namespaces).map(|(fence, namespace)| {
        let mut start = process(fence, &format!("p{fence}"), 1_000);
        start.name.namespace = namespace.parse().unwrap();
        start
    });
    harness.message_count(ToWorker::Start(starts.collect()));
}

fn states(harness: &Harness) -> Vec<LeaseState> {
    harness
        .agent
        .fences()
        .iter()
        .map(|held| held.state)
        .collect()
}

#[test]
fn the_supervisors_of_several_tenants_get_no_more_than_the_cpus() {
    let mut harness = Harness::ready();
    start_in(&mut harness, &["ml", "ml", "ml", "etl", "ml", "ml"]);
    assert_eq!(
        states(&harness),
        [Running, Running, Running, Queued, Queued, Queued]
    );

    for (ended, expected) in [
        (1, [Gone, Running, Running, Queued, Queued, Queued]),
        (2, [Gone, Gone, Running, Running, Queued, Queued]),
        (4, [Gone, Gone, Running, Gone, Running, Running]),
    ] {
        harness.feed(AgentInput::ProcessStopped {
            fence: Fence(ended),
        });
        assert_eq!(states(&harness), expected, "after {ended}");
    }
}

#[test]
fn a_dedicated_worker_refuses_the_leases_of_other_namespaces() {
    let namespaces = NamespaceSet::single("ml".parse().unwrap());
    let agent = Agent::new(WorkerIdentity {
        cpu_millis: 2_000,
        namespaces,
        ..Default::default()
    });
    let mut harness = Harness {
        agent,
        ..Harness::new()
    };
    harness.connect(Some(Session(1)));
    start_in(&mut harness, &["etl", "default", "ml"]);
    assert_eq!(states(&harness), [Gone, Gone, Running]);
}

#[test]
fn a_trial_that_uploads_its_results_frees_its_cpus_once() {
    let mut harness = Harness::ready();
    start_in(&mut harness, &["ml", "etl", "ml", "etl"]);
    let fence = Fence(1);

    for _ in 0..2 {
        harness.feed(AgentInput::CpusFreed { fence });
        assert_eq!(states(&harness), [Running, Running, Running, Queued]);
    }

    harness.feed(AgentInput::ProcessStopped { fence });
    assert_eq!(states(&harness), [Gone, Running, Running, Queued]);
}
