//! The leader's answers to workers with idle resident processes.

use dagmar_types::ids::RunNo;

use super::*;
use crate::tests::builder::{graph, task, with_residents};

/// A worker that has run `m:f`, which a later step calls again. The step between them is running.
fn between_two_calls() -> Harness {
    let mut harness = Harness::ready();
    let steps = [
        task("f1").next("slow"),
        task("slow").next("f2"),
        task("f2").next("z"),
        task("z"),
    ];
    let graph = Payload::Inline(graph::encode(&with_residents(graph(&steps))));
    harness.apply_all(vec![Command::Submit(SubmitRun {
        graph,
        ..submission(1)
    })]);
    finish(&mut harness, 1);
    harness
}

fn finish(harness: &mut Harness, fence: u64) {
    harness.send_message(1, outcomes(&[fence]));
    harness.apply();
    harness.actions.clear();
}

fn idle(run: u64) -> FromWorker {
    FromWorker::Idle(ResidentFunction {
        run: RunNo(run),
        path: Some("m:f".into()),
    })
}

#[test]
fn residents_are_released_after_the_last_call_without_a_log_entry() {
    let mut harness = between_two_calls();
    harness.send_message(1, idle(1));
    harness.assert_actions("");
    finish(&mut harness, 2);
    finish(&mut harness, 3);
    harness.send_message(1, idle(1));
    harness.assert_actions("1: release m:f");
}

#[test]
fn residents_of_an_unknown_run_are_released() {
    let mut harness = between_two_calls();
    harness.send_message(1, idle(2));
    harness.assert_actions("1: release m:f");
}

#[test]
fn a_drained_worker_releases_its_residents() {
    let mut harness = between_two_calls();
    harness.apply_all(vec![Command::Drain {
        worker: WORKER,
        enabled: true,
    }]);
    harness.actions.clear();
    harness.send_message(1, idle(1));
    harness.assert_actions("1: release m:f");
}
