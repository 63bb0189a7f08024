//! Tests of reading runs that have too many open steps to visit them all.

use dagmar_interpreter::query::RunningTrials;
use dagmar_scheduler::query::{OMITTED_COUNTED_MAX, WaitReason};
use dagmar_types::ids::RunNo;
use dagmar_types::lease::TrialStatus;
use dagmar_types::namespace::Namespace;

use super::builder::{approval, graph, map, task};
use super::harness::{Harness, WORKER, outcome};
use crate::command::Command;
use crate::query::wait_reasons;

fn list_of(count: usize) -> String {
    format!("[{}]", vec!["0"; count].join(","))
}

fn finish_agenda(harness: &mut Harness) {
    while !harness.state.run_queue.is_empty() {
        harness.apply(vec![Command::Continue]);
    }
}

#[test]
fn a_copy_that_shares_the_leases_keeps_its_running_attempts() {
    let mut harness = Harness::new(1_200);
    // With this run, the index of the copied run differs from that of the original.
    harness.submit(&graph(&[task("other")]), &[]);
    let steps = [map("each", "xs", &[task("a")])];
    let run = harness.submit(&graph(&steps), &[("xs", &list_of(1_100))]);
    finish_agenda(&mut harness);
    harness.apply(vec![Command::Continue]);
    assert_eq!(harness.state.totals().leased, 1_101);
    let id = harness.state.run(run).unwrap().run_id().clone();
    let expected = Vec::from_iter(harness.state.node_records(run).unwrap());

    let copy = harness.state.clone_runs(&Namespace::DEFAULT, &[id]);
    let fence = harness.fence("each.7.a");
    harness.running.remove(&fence);
    harness.apply(vec![Command::Outcomes {
        worker: WORKER,
        outcomes: vec![outcome(fence, TrialStatus::Succeeded, &[])],
    }]);

    assert_eq!(Vec::from_iter(copy.node_records(run).unwrap()), expected);
    assert!(copy.run(RunNo(1)).is_none());
}

#[test]
fn why_stops_counting_steps_but_still_lists_an_approval_behind_them() {
    let mut harness = Harness::new(1);
    let names = (0..OMITTED_COUNTED_MAX + 20).map(|number| format!("s{number}"));
    let mut steps = Vec::from_iter(names.map(|name| task(&name).needs(&[])));
    steps.push(approval("last").needs(&[]));
    let run = harness.submit(&graph(&steps), &[]);
    finish_agenda(&mut harness);

    let reasons = wait_reasons(&harness.state, &RunningTrials::default(), run, None);
    let [
        ..,
        WaitReason::Step { path, .. },
        WaitReason::MoreSteps { count },
    ] = reasons.as_slice()
    else {
        panic!("unexpected reasons: {reasons:?}");
    };
    assert_eq!(&**path, "last");
    assert_eq!(*count, OMITTED_COUNTED_MAX);
}

#[test]
fn a_run_that_lacks_several_kinds_of_worker_counts_once() {
    let mut harness = Harness::new(1);
    let too_large = graph(&[task("a").cpus(2_000), task("b").cpus(3_000).needs(&[])]);
    harness.submit(&too_large, &[]);
    harness.submit(&too_large, &[]);
    harness.submit(&graph(&[task("c"), task("d").needs(&[])]), &[]);

    let stuck = harness.state.runs_without_worker(&Namespace::DEFAULT, 1);
    assert_eq!(stuck.count, 2);
    assert_eq!(stuck.newest[0].run.as_str(), "run-2");
}
