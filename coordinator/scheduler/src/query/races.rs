//! What the race detector of a local run needs to know about its steps.

use std::sync::Arc;

use dagmar_run_log::{NodeRecord, NodeStatus, RunLogEntry};
use dagmar_types::collections::SortedSet;
use dagmar_types::ids::{Digest, Fence};

use super::RunView;
use crate::state::SchedulerState;

impl SchedulerState {
    /// Those of the steps at some dot paths that neither precede nor follow a leased trial. All of
    /// them if the lease has ended.
    pub fn steps_unordered_with(
        &self,
        fence: Fence,
        mut steps: SortedSet<Arc<str>>,
    ) -> SortedSet<Arc<str>> {
        let Some(lease) = self.leases.get(fence) else {
            return steps;
        };
        let run = self.runs.get(lease.run_index);
        steps.retain(|step| run.is_unordered_with(lease.node, step));
        steps
    }
}

impl RunView<'_> {
    /// The dot path and the trace of each step that has succeeded so far.
    pub fn traces(&self) -> impl Iterator<Item = (Arc<str>, Digest)> {
        self.node_records().filter_map(|entry| match entry {
            RunLogEntry::Node(step) => trace_of_success(step),
            RunLogEntry::Frame(_) | RunLogEntry::Repeated(_) => None,
        })
    }

    /// Like [`Self::traces`], for the results that a retry keeps, even if it has not reached them.
    pub fn imported_traces(&self) -> Vec<(Arc<str>, Digest)> {
        let mut traces = Vec::new();
        if let Some(imported) = &self.run.imported {
            imported.for_each_step(|step| traces.extend(trace_of_success(step)));
        }
        traces
    }
}

fn trace_of_success(step: NodeRecord) -> Option<(Arc<str>, Digest)> {
    let trace = step.metadata.trace?;
    (step.status == NodeStatus::Succeeded).then_some((step.path, trace))
}
