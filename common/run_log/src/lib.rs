//! The record of a run: the source of archives and of every rendering of a run log.
//!
//! A run is a [`RunRecord`], which is small, and a stream of [`RunLogEntry`]s for its steps, which
//! may be too long for memory. Live and archived runs have the same form, so the submodules that
//! render or compare runs work on both.
//!
//! [`alert`] and [`delivery`] describe what others have yet to be told about a run.

mod added_frame;
pub mod alert;
mod approval;
pub mod archive_format;
pub mod child_run;
pub mod definition_changes;
pub mod delivery;
pub mod display;
mod error_line;
pub mod eta;
pub mod failures;
#[cfg(test)]
mod fixture;
pub mod json;
pub mod metric_series;
mod node;
mod pipeline_description;
mod ranks;
pub mod retry;
pub mod run_filter;
mod run_log;
mod state;
mod submission;
mod summary;
pub mod timeline;
mod uid;
pub mod watch;

use std::sync::Arc;

pub use added_frame::{AddedFrame, CallRecord, FrameContent, ItemRecord};
pub use approval::{ApprovalDecision, ApprovalPrompt, ShowRequest, ShownFile};
use bincode::{Decode, Encode};
pub use error_line::{error_line_of, run_error_of};
pub use node::{AttemptRecord, AttemptStatus, NodeCounts, NodeRecord, NodeStatus};
pub use pipeline_description::step_settings;
pub use ranks::{AttemptProcess, RankRecord};
pub use run_log::{FrameCounts, FrameFolder, FrameRecord, RepeatedFrames, RunLogEntry, unfold};
pub use state::{RunHold, RunState};
pub use submission::Submission;
pub use summary::RunSummary;

use dagmar_types::context::RunContext;
use dagmar_types::graph::{Graph, OBJECT_PARAMETER};
use dagmar_types::ids::{Digest, LogIndex, RunId};
use dagmar_types::time::WallTime;
use dagmar_types::value::Value;

/// Everything known about a run except its nodes.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RunRecord {
    pub run_id: RunId,
    pub tag: String,
    pub generation: u32,
    pub graph: Digest,
    pub status: RunStatus,
    pub hold: Option<RunHold>,
    /// For display only: `time limit`, `paused by …`. Programs use [`RunRecord::state`].
    pub reason: String,
    pub submitted_at: WallTime,
    pub ended_at: Option<WallTime>,
    /// Sorted by name.
    pub initial_parameters: Vec<(Arc<str>, Value)>,
    pub final_parameters: Vec<(Arc<str>, Value)>,
    pub context: RunContext,
    pub counts: NodeCounts,
    /// The entry of the Raft log that submitted the run.
    pub first_index: LogIndex,
    pub last_index: LogIndex,
}

impl RunRecord {
    pub fn initial_value(&self, name: &str) -> Option<&Value> {
        let mut parameters = self.initial_parameters.iter();
        parameters
            .find(|(key, _)| **key == *name)
            .map(|(_, value)| value)
    }

    /// The parameters that this run of a deployed pipeline has on top of those of its version: its
    /// arguments, its object and its partition. `graph` names the partition.
    pub fn own_parameters(&self, graph: &Graph) -> Vec<(Arc<str>, Value)> {
        let mut own = Vec::new();
        if let Some(deployment) = &self.context.deployment {
            for (name, value) in &self.context.with_references(&self.initial_parameters) {
                let is_object = &**name == OBJECT_PARAMETER && deployment.object.is_some();
                if is_object || deployment.arguments.contains_key(&**name) {
                    own.push((name.clone(), value.clone()));
                }
            }
        }
        if let Some(partitioning) = &graph.settings.partition
            && let Some(partition) = &self.context.partition
        {
            let label = Value::text(&partition.key);
            own.push((partitioning.name.as_str().into(), label));
            if let Some(name) = partitioning.key_parameter()
                && let Some(key) = &partition.dimension_key
            {
                own.push((name.into(), Value::text(key)));
            }
        }
        own
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub enum RunStatus {
    #[default]
    Running,
    Succeeded,
    Failed,
    Cancelled,
}

impl RunStatus {
    /// Whether a run with this context has a notifier that is configured to report this status.
    pub fn is_notified(self, context: &RunContext) -> bool {
        context
            .notifier
            .as_ref()
            .is_some_and(|notifier| !notifier.failures_only || self != RunStatus::Succeeded)
    }
}
