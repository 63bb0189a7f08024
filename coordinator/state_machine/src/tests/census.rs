//! Tests of the reads that monitoring and the API make across all workers and runs.

use dagmar_scheduler::command::WorkerHello;
use dagmar_scheduler::query::{OutputOwnerSearch, WorkerAttempt, WorkerCondition, WorkerQuery};
use dagmar_types::collections::SortedSet;
use dagmar_types::ids::WorkerId;
use dagmar_types::lease::{LogRange, TrialStatus};
use dagmar_types::namespace::{Namespace, NamespaceSet};

use super::builder::{graph, task};
use super::harness::{Harness, WORKER, hello, outcome};
use crate::command::Command;

/// The workers have ids from 100. Every second one is dedicated to the default namespace.
fn with_workers(names: &[&str]) -> Harness {
    let mut harness = Harness::empty();
    harness.apply(vec![Command::leader_up()]);
    for (id, name) in (100..).zip(names) {
        let dedicated_to = (id % 2 == 1).then_some(Namespace::DEFAULT);
        harness.apply(vec![Command::Hello(WorkerHello {
            name: (*name).into(),
            namespaces: NamespaceSet::named_or_all(dedicated_to),
            ..hello(WorkerId(id), 1, 2)
        })]);
    }
    harness
}

/// Returns the numbers of the workers on a page, and moves the query past them.
fn next_page(harness: &Harness, query: &mut WorkerQuery) -> Vec<u32> {
    let page = harness.state.worker_page(query, |_| true);
    query.after = page.last().cloned();
    page.iter().map(|worker| worker.number.0).collect()
}

#[test]
fn pages_of_workers_survive_equal_names_and_removals() {
    let mut harness = with_workers(&["gpu-b", "gpu-b", "tpu", "gpu-a", "cpu", "gpu-c"]);
    let mut query = WorkerQuery {
        name_prefix: "gpu".to_owned(),
        limit: 2,
        ..WorkerQuery::default()
    };
    assert_eq!(next_page(&harness, &mut query), [3, 0]);

    harness.apply(vec![Command::RemoveWorker {
        worker: WorkerId(100),
    }]);
    assert_eq!(next_page(&harness, &mut query), [1, 5]);
    assert!(next_page(&harness, &mut query).is_empty());
}

#[test]
fn hidden_workers_are_neither_listed_nor_counted() {
    let harness = with_workers(&["shared", "dedicated"]);
    let is_shared = |served: &NamespaceSet| *served == NamespaceSet::All;
    let query = WorkerQuery {
        limit: 1,
        ..WorkerQuery::default()
    };
    assert_eq!(
        &*harness.state.worker_page(&query, is_shared)[0].name,
        "shared"
    );
    assert_eq!(
        harness.state.worker_counts(is_shared).all().cpu_millis,
        2_000
    );
}

#[test]
fn a_new_leader_changes_the_condition_of_every_worker_and_a_step_of_none() {
    let mut harness = with_workers(&["a", "b"]);
    let latest = harness.state.condition_changes(None).next_back();
    let seen = latest.map(|(change, _)| *change);
    harness.apply(vec![Command::Drain {
        worker: WorkerId(101),
        enabled: true,
    }]);
    harness.submit(&graph(&[task("a")]), &[]);
    assert_eq!(harness.state.condition_changes(seen).count(), 0);

    harness.apply(vec![Command::leader_up()]);
    let changes = harness.state.condition_changes(seen);
    assert_eq!(
        Vec::from_iter(changes.map(|(_, condition)| *condition)),
        [WorkerCondition::Disconnected, WorkerCondition::Departed]
    );
}

#[test]
fn a_long_queue_does_not_hide_other_steps_of_its_pool_from_autoscalers() {
    let mut harness = Harness::new(1);
    harness.apply(vec![Command::SetPool {
        namespace: Namespace::DEFAULT,
        name: "db".to_owned(),
        size: Some(3),
        rate: None,
    }]);
    let huge = ["a", "b", "c"].map(|name| task(name).cpus(900_000).pool("db"));
    harness.submit(&graph(&huge), &[]);
    harness.submit(&graph(&[task("d").cpus(2_000).pool("db")]), &[]);

    let demand = harness.state.demand();
    let steps = Vec::from_iter(demand.iter().map(|kind| (kind.cpu_millis, kind.steps)));
    assert_eq!(steps, [(900_000, 2), (2_000, 1)]);
}

#[test]
fn output_finds_its_run_wherever_the_search_is_when_the_attempts_end() {
    for parts_before_the_end in 0..4 {
        let mut harness = Harness::new(4);
        harness.submit(&graph(&[task("a"), task("b")]), &[]);
        harness.submit(&graph(&[task("c")]), &[]);
        let fences = ["a", "b", "c"].map(|path| harness.fence(path));
        let worker = WORKER.short();
        let attempt = |fence| WorkerAttempt {
            fence,
            worker,
            namespace: "default".parse().unwrap(),
        };
        let mut wanted = SortedSet::from(fences.map(attempt));
        wanted.insert(WorkerAttempt {
            worker: WorkerId(99).short(),
            ..attempt(fences[0])
        });
        wanted.insert(WorkerAttempt {
            namespace: "other".parse().unwrap(),
            ..attempt(fences[0])
        });

        let mut search = OutputOwnerSearch::new(wanted);
        for _ in 0..parts_before_the_end {
            assert!(search.advance(&harness.state, 1).is_continue());
        }
        for fence in fences {
            let mut ended = outcome(fence, TrialStatus::Succeeded, &[]);
            ended.log = Some(LogRange {
                worker,
                fence,
                segment: 0,
                offset: 0,
                length: 1,
                dropped_bytes: 0,
            });
            harness.running.remove(&fence);
            harness.apply(vec![Command::Outcomes {
                worker: WORKER,
                outcomes: vec![ended],
            }]);
        }
        while search.advance(&harness.state, 1).is_continue() {}

        let found = SortedSet::from_iter(search.owners.into_keys());
        assert_eq!(found, SortedSet::from(fences.map(attempt)));
    }
}
