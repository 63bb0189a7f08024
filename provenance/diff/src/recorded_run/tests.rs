//! What all operations see of a run: the order of its steps, the places of their files, its size.

use std::sync::Arc;

use dagmar_fixtures::{chain, node, run_log_with};
use dagmar_history::Archive;
use dagmar_history::store::directory::ArchiveDirectory;
use dagmar_run_log::{NodeStatus, RepeatedFrames, RunLogEntry};
use dagmar_storage::NoBlobs;
use dagmar_types::artifact::{Artifact, ArtifactFile};
use dagmar_types::limits::FOLDED_FRAMES_MAX;

use super::*;

fn run_of(graph: &Graph, steps: Vec<NodeRecord>) -> RecordedRun<'static> {
    let entries = steps.into_iter().map(RunLogEntry::Node).collect();
    RecordedRun::load_if_small(&NoBlobs, run_log_with(graph, entries), &mut drop)
        .unwrap()
        .unwrap()
}

fn archived(run_log: RunLog) -> RecordedRun<'static> {
    let dir = tempfile::tempdir().unwrap();
    let history = Arc::new(ArchiveDirectory::at(dir.path()));
    let archive = Archive::draft(history, run_log).unwrap();
    RecordedRun::open(&NoBlobs, &archive).unwrap()
}

/// A result from `--use-cached`, which has no attempt, and has put the file `model`.
fn reused(path: &str) -> NodeRecord {
    let file = ArtifactFile {
        path: "model".into(),
        blob: Digest::of(path.as_bytes()),
        size: 1,
        is_executable: false,
        is_stored: true,
    };
    NodeRecord {
        artifacts: vec![Artifact::File(file)],
        ..node(path, NodeStatus::Succeeded)
    }
}

#[test]
fn tasks_without_attempts_are_in_causal_order() {
    let graph = chain(&["fit", "load"], None);
    let run = run_of(&graph, vec![reused("fit"), reused("load")]);

    let tasks = run.tasks().unwrap();
    let paths = Vec::from_iter(tasks.iter().map(|task| &*task.node.path));
    assert_eq!(paths, ["load", "fit"]);
}

#[test]
fn of_writes_without_attempts_the_causally_last_one_counts() {
    let graph = chain(&["tune", "fit"], None);
    let run = archived(run_log_with(
        &graph,
        vec![
            RunLogEntry::Node(reused("tune")),
            RunLogEntry::Node(reused("fit")),
        ],
    ));

    let writes = run.writes().unwrap().last_writes(|_| true);
    let steps = Vec::from_iter(writes.iter().map(|(_, write)| &*write.step));
    assert_eq!(steps, ["tune"]);
}

#[test]
fn the_files_of_a_step_have_the_paths_that_a_trace_would_have() {
    let graph = chain(&["fit"], Some("./jobs/../out"));
    let run = run_of(&graph, vec![reused("fit")]);
    assert_eq!(run.directory_of("fit"), Path::new("out"));

    let task = &run.tasks().unwrap()[0];
    assert_eq!(Vec::from_iter(task.written()), [Path::new("out/model")]);
    let writes = run.writes().unwrap().last_writes(|_| true);
    assert_eq!(writes[0].0.as_path(), Path::new("out/model"));
}

#[test]
fn a_run_that_is_too_large_for_memory_can_be_streamed() {
    let entry_count = STEPS_IN_MEMORY_MAX as u32 / FOLDED_FRAMES_MAX + 1;
    let folded = |number: u32| {
        RunLogEntry::Repeated(RepeatedFrames {
            composite: "each".into(),
            first_index: number * FOLDED_FRAMES_MAX,
            count: FOLDED_FRAMES_MAX,
            labels: Vec::new(),
            status: NodeStatus::Succeeded,
            nodes: vec![node("work", NodeStatus::Succeeded)],
        })
    };
    let graph = chain(&["each"], None);
    let large = || run_log_with(&graph, (0..entry_count).map(folded).collect());
    let loaded = RecordedRun::load_if_small(&NoBlobs, large(), &mut drop).unwrap();
    assert!(loaded.is_none());

    let run = archived(large());
    assert_eq!(run.steps().err().map(|error| error.code), Some(Code::Usage));
    assert!(run.writes().is_ok());
    let mut count = 0;
    run.for_each_step(|_| {
        count += 1;
        Ok(())
    })
    .unwrap();
    assert_eq!(count, entry_count * FOLDED_FRAMES_MAX);
}

#[test]
fn long_paths_make_a_run_too_large_for_memory() {
    let fits = |steps: usize| {
        let folded = RunLogEntry::Repeated(RepeatedFrames {
            composite: "n".repeat(2_000).into(),
            first_index: 0,
            count: FOLDED_FRAMES_MAX,
            labels: Vec::new(),
            status: NodeStatus::Succeeded,
            nodes: vec![node("work", NodeStatus::Succeeded); steps],
        });
        let run_log = run_log_with(&chain(&["each"], None), vec![folded]);
        let loaded = RecordedRun::load_if_small(&NoBlobs, run_log, &mut drop);
        loaded.unwrap().is_some()
    };
    assert!(fits(1));
    assert!(!fits(5));
}
