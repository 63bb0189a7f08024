//! The record and the graph of a run in the state, which are the same for clients and archives.

use bytes::Bytes;
use dagmar_run_log::RunRecord;
use dagmar_scheduler::query::RunView;
use dagmar_types::graph::encode;
use dagmar_types::ids::Digest;

pub fn record_and_graph(view: &RunView<'_>) -> (RunRecord, Bytes) {
    let graph = Bytes::from(encode(view.graph()));
    // Hash the graph here: the state's hash is outdated if a step has extended the graph.
    let record = RunRecord {
        graph: Digest::of(&graph),
        ..view.record()
    };
    (record, graph)
}
