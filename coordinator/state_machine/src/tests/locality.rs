//! Data locality: steps go to the worker that has the most bytes of their inputs.

use dagmar_scheduler::query::WaitReason;
use dagmar_types::artifact::{Artifact, ArtifactFile};
use dagmar_types::ids::{Digest, RunNo, WorkerId};
use dagmar_types::lease::TrialStatus;

use super::builder::{graph, task};
use super::harness::{Harness, hello, outcome};
use crate::command::Command;

const OTHER_WORKER: WorkerId = WorkerId(8);
const SIZE: u64 = 2 << 30;

/// Two workers with two CPUs each: w7 and w8. The step `make` runs on the latter, and then `use`
/// and `more` get its file.
fn setup(size: u64) -> (Harness, RunNo) {
    let mut harness = Harness::new(2);
    harness.apply(vec![Command::Hello(hello(OTHER_WORKER, 1, 2))]);
    let consumers = ["use", "more"].map(|name| task(name).needs(&["make"]));
    let steps = [
        task("hold").cpus(2_000),
        task("make"),
        consumers[0].clone(),
        consumers[1].clone(),
    ];
    let mut graph = graph(&steps);
    for (task, pattern) in graph.tasks[2..].iter_mut().zip(["data/b*", "./data/big"]) {
        task.catalog.get.push(pattern.to_owned());
    }

    let run = harness.submit(&graph, &[]);
    assert_eq!(worker_name(&harness, "make"), "w8");
    let file = ArtifactFile {
        path: "data/big".into(),
        blob: Digest::of(b"big"),
        size,
        is_executable: false,
        is_stored: true,
    };
    harness.succeed("hold", &[]);
    let fence = harness.fence("make");
    let mut produced = outcome(fence, TrialStatus::Succeeded, &[]);
    produced.artifacts.push(Artifact::File(file));
    harness.running.remove(&fence);
    harness.apply(vec![Command::Outcomes {
        worker: OTHER_WORKER,
        outcomes: vec![produced],
    }]);
    harness.settle();
    (harness, run)
}

fn worker_name(harness: &Harness, path: &str) -> String {
    let lease = harness
        .state
        .lease(harness.fence(path))
        .expect("it is leased");
    harness
        .state
        .worker(lease.worker)
        .expect("the worker exists")
        .name
        .to_string()
}

fn local_input_bytes(harness: &Harness, run: RunNo, path: &str) -> u64 {
    match &harness.wait_reasons(run, Some(path))[..] {
        [
            WaitReason::Running {
                local_input_bytes: bytes,
                ..
            },
        ] => *bytes,
        other => panic!("{other:?}"),
    }
}

#[test]
fn steps_run_on_the_worker_that_has_their_large_inputs() {
    let (harness, run) = setup(SIZE);
    for path in ["use", "more"] {
        assert_eq!(
            (
                &*worker_name(&harness, path),
                local_input_bytes(&harness, run, path)
            ),
            ("w8", SIZE),
            "{path}"
        );
    }
}

#[test]
fn small_files_do_not_affect_placement() {
    let (harness, run) = setup(1_000);
    assert_eq!(worker_name(&harness, "use"), "w7");
    assert_eq!(local_input_bytes(&harness, run, "use"), 0);
}
