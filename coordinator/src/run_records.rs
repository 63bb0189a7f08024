//! The record and the summary of a run in the state, which are the same for clients and archives.

use bytes::Bytes;
use dagmar_common::graph::encode;
use dagmar_common::ids::Digest;
use dagmar_common::record::{RunRecord, RunSummary};
use dagmar_coordinator_core::query::RunView;

pub(crate) fn record_and_graph(view: &RunView<'_>) -> (RunRecord, Bytes) {
    let graph = Bytes::from(encode(view.graph()));
    // Hash the graph here: the state's hash is outdated if a step has extended the graph.
    (
        RunRecord {
            graph: Digest::of(&graph),
            ..view.record()
        },
        graph,
    )
}

pub(crate) fn summary(view: &RunView<'_>) -> RunSummary {
    let record = record_without_parameters(view);
    // Fall back to the graph's name as the archive does, so that archiving does not rename a run.
    let name = Some(record.context.pipeline()).filter(|name| !name.is_empty());
    RunSummary::of(&record, name.unwrap_or(&view.graph().name))
}

/// The record without its parameters, which listings do not need.
fn record_without_parameters(view: &RunView<'_>) -> RunRecord {
    let mut record = view.record();
    record.initial_parameters.clear();
    record.final_parameters.clear();
    record
}
