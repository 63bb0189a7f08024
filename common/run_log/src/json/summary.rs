//! The JSON summary of a run, as used in listings and notifications.

use serde::Serialize;

use crate::{NodeCounts, RunState, RunSummary, display};

/// The graph and the counts of an interrupted run are null, because only a replay of its Raft log
/// would reveal them.
#[derive(Serialize)]
pub struct SummaryJson<'a> {
    run_id: &'a str,
    status: &'a str,
    state: &'a str,
    reason: &'a str,
    tag: &'a str,
    pipeline: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    trigger: Option<&'a str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    partition: &'a str,
    dag_hash: Option<String>,
    generation: u32,
    submitted: String,
    ended: Option<String>,
    counts: Option<NodeCounts>,
    #[serde(skip_serializing_if = "Option::is_none")]
    size_bytes: Option<u64>,
}

impl<'a> SummaryJson<'a> {
    #[must_use]
    pub fn with_size(self, size_bytes: Option<u64>) -> Self {
        SummaryJson { size_bytes, ..self }
    }

    pub fn of(summary: &'a RunSummary) -> Self {
        let state = summary.state();
        let is_known = state != RunState::Interrupted;
        let is_deployed = summary.version > 0;
        SummaryJson {
            size_bytes: None,
            run_id: summary.run_id.as_str(),
            status: display::run_state(state),
            state: state.as_str(),
            reason: &summary.reason,
            tag: &summary.tag,
            pipeline: &summary.pipeline,
            version: is_deployed.then_some(summary.version),
            trigger: is_deployed.then(|| summary.trigger.as_str()),
            partition: &summary.partition,
            dag_hash: is_known.then(|| summary.graph.to_string()),
            generation: summary.generation,
            submitted: summary.submitted_at.rfc3339(),
            ended: summary.ended_at.map(|ended| ended.rfc3339()),
            counts: is_known.then_some(summary.counts),
        }
    }
}
