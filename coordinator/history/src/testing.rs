//! A small ended run for the tests of this crate, and a directory for its archive.

use dagmar_api::RunLog;
use dagmar_run_log::{
    FrameRecord, NodeCounts, NodeRecord, NodeStatus, RunLogEntry, RunRecord, RunStatus, RunSummary,
};
use dagmar_types::graph::Graph;
use dagmar_types::ids::{LogIndex, RunId};
use dagmar_types::time::WallTime;
use dagmar_types::value::Value;
use tempfile::TempDir;

use crate::store::index::{IndexedRun, RunIndex};

/// The name of the run.
pub const RUN: &str = "greedy-yonath-1608";
pub const GRAPH: &[u8] = b"an archive does not decode its graph";

/// A temporary directory with an empty history.
pub fn history_dir() -> TempDir {
    let dir = TempDir::new().unwrap();
    std::fs::create_dir(dir.path().join("runs")).unwrap();
    dir
}

pub fn record() -> RunRecord {
    RunRecord {
        run_id: RunId::new(RUN),
        tag: "weekly".to_owned(),
        generation: 0,
        graph: Graph::hash(GRAPH),
        status: RunStatus::Failed,
        hold: None,
        reason: String::new(),
        submitted_at: WallTime(7),
        ended_at: Some(WallTime(9)),
        initial_parameters: Vec::new(),
        final_parameters: vec![("items".into(), Value::infer("[1,2]"))],
        context: Default::default(),
        counts: NodeCounts {
            succeeded: 2,
            failed: 1,
            ..NodeCounts::default()
        },
        first_index: LogIndex(2),
        last_index: LogIndex(9),
    }
}

pub fn summary(run: &str, status: RunStatus) -> RunSummary {
    let record = RunRecord {
        run_id: RunId::new(run),
        status,
        ..record()
    };
    RunSummary::of(&record, "hello.yaml")
}

pub fn index_of(runs: &[RunSummary]) -> RunIndex {
    let indexed = |run: &RunSummary| IndexedRun {
        summary: run.clone(),
        parameters: Default::default(),
        sources: None,
    };
    let index = RunIndex::in_memory().unwrap();
    index
        .put(&Vec::from_iter(runs.iter().map(indexed)))
        .unwrap();
    index
}

pub fn node(path: &str, status: NodeStatus) -> NodeRecord {
    NodeRecord {
        path: path.into(),
        status,
        reason: "".into(),
        attempts: Vec::new(),
        end_index: Some(LogIndex(3)),
        outputs: Vec::new(),
        artifacts: Vec::new(),
        metadata: Default::default(),
        exported: Vec::new(),
        frame_count: 0,
        approval: None,
        wait_ended_at: None,
    }
}

/// A map of one item.
pub fn entries() -> Vec<RunLogEntry> {
    let path = "square.0".into();
    let label = "1".into();
    vec![
        RunLogEntry::Node(NodeRecord {
            frame_count: 1,
            ..node("square", NodeStatus::Failed)
        }),
        RunLogEntry::Frame(FrameRecord {
            path,
            label,
            status: NodeStatus::Failed,
            added: None,
        }),
        RunLogEntry::Node(node("square.0.work", NodeStatus::Failed)),
    ]
}

pub fn run_log_of(entries: Vec<RunLogEntry>) -> RunLog {
    let entries = Box::new(entries.into_iter().map(Ok));
    RunLog {
        record: record(),
        graph: GRAPH.into(),
        entries,
    }
}
