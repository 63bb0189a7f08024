//! The record of a run: the source of archives and of every rendering of a run log.

mod approval;
pub mod archive_format;
pub mod artifacts;
pub mod child_run;
pub mod compare;
pub mod display;
mod error_line;
pub mod eta;
pub mod failures;
#[cfg(test)]
mod fixture;
pub mod json;
mod pipeline_description;
pub mod retry;
pub mod run_filter;
mod run_log;
mod state;
mod submission;
mod success_mark;
pub mod timeline;
pub mod watch;

use std::sync::Arc;

pub use approval::{ApprovalDecision, ApprovalPrompt, ShowRequest, ShownFile};
use bincode::{Decode, Encode};
pub use pipeline_description::step_settings;
pub use run_log::{
    FrameCounts, FrameFolder, FrameRecord, RepeatedFrames, RunLogEntry, RunSummary, unfold,
};
pub use state::{RunHold, RunState};
pub use submission::Submission;
pub use success_mark::SuccessMark;

use crate::context::RunContext;
use crate::ids::{Digest, LogIndex, RunId};
use crate::lease::{ExitReason, LogRange, OutputSource};
use crate::time::{Span, WallTime};
use crate::usage::ResourceUsage;
use crate::value::Value;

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
    pub first_index: LogIndex,
    pub last_index: LogIndex,
}

/// The commit from which a snapshot was taken. This is the message `dagmar.v1.CodeIdentity`.
#[derive(Clone, PartialEq, Eq, prost::Message, Encode, Decode)]
pub struct CodeIdentity {
    /// It applies to the attempts with its snapshot that ended after this time.
    #[prost(message, required, tag = "1")]
    pub since: WallTime,
    /// The commit; empty if there is none.
    #[prost(string, tag = "2")]
    pub identifier: String,
    /// The kind of identifier: `git` or `docker`.
    #[prost(string, tag = "3")]
    pub kind: String,
    /// True if the commit has all the code that these attempts ran.
    #[prost(bool, tag = "4")]
    pub dependable: bool,
    #[prost(string, tag = "5")]
    pub url: String,
    /// The changed files, or why the identity is unknown.
    #[prost(string, tag = "6")]
    pub message: String,
    /// None if the project was not recorded.
    #[prost(message, optional, tag = "7")]
    pub snapshot: Option<Digest>,
    /// True if it records a change of the working tree after the snapshot.
    #[prost(bool, tag = "8")]
    pub is_change: bool,
}

impl CodeIdentity {
    /// Records a reason why the commit does not describe the code.
    pub fn add_doubt(&mut self, reason: &str) {
        self.dependable = false;
        if !self.message.is_empty() {
            self.message.push_str("; ");
        }
        self.message.push_str(reason);
    }

    /// An identity that a worker determined for one step.
    pub fn from_worker(kind: &str, identifier: &str) -> Self {
        let kind = kind.to_owned();
        let identifier = identifier.to_owned();
        CodeIdentity {
            kind,
            identifier,
            dependable: true,
            ..CodeIdentity::default()
        }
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

/// The number of nodes by status, without terminals, in all frames of a run or composite.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct NodeCounts {
    pub waiting: u64,
    /// Ready or leased.
    pub active: u64,
    pub succeeded: u64,
    pub failed: u64,
    pub skipped: u64,
    pub cancelled: u64,
}

impl NodeCounts {
    pub fn ended(&self) -> u64 {
        self.succeeded + self.failed + self.skipped + self.cancelled
    }

    pub fn total(&self) -> u64 {
        self.waiting + self.active + self.ended()
    }

    pub fn add(&mut self, status: NodeStatus, nodes: u64) {
        let count = match status {
            NodeStatus::Waiting => &mut self.waiting,
            NodeStatus::Ready | NodeStatus::Leased => &mut self.active,
            NodeStatus::Succeeded => &mut self.succeeded,
            NodeStatus::Failed => &mut self.failed,
            NodeStatus::Skipped => &mut self.skipped,
            NodeStatus::Cancelled => &mut self.cancelled,
        };
        *count += nodes;
    }
}

/// Implements an operator on counts, field by field.
macro_rules! by_field {
    ($operation:ident, $name:ident, $sign:tt) => {
        impl std::ops::$operation for NodeCounts {
            fn $name(&mut self, other: NodeCounts) {
                self.waiting $sign other.waiting;
                self.active $sign other.active;
                self.succeeded $sign other.succeeded;
                self.failed $sign other.failed;
                self.skipped $sign other.skipped;
                self.cancelled $sign other.cancelled;
            }
        }
    };
}

by_field!(AddAssign, add_assign, +=);
by_field!(SubAssign, sub_assign, -=);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum NodeStatus {
    #[default]
    Waiting,
    /// Can run as soon as a worker takes it.
    Ready,
    Leased,
    Succeeded,
    Failed,
    Skipped,
    Cancelled,
}

impl NodeStatus {
    pub fn has_ended(self) -> bool {
        self >= NodeStatus::Succeeded
    }
}

/// A node in one frame, as the run log shows it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NodeRecord {
    /// The dot path: `step` or `map.3.step`.
    pub path: Arc<str>,
    pub status: NodeStatus,
    /// Why the node was skipped, or failed without a trial: `upstream failed: b`.
    pub reason: Arc<str>,
    pub attempts: Vec<AttemptRecord>,
    /// The log entry that ended the node.
    pub end_index: Option<LogIndex>,
    /// What the node produced, by the keys of [`crate::output`].
    pub outputs: Vec<(Arc<str>, Value)>,
    /// Outputs that came as exported variables: a map keeps the last item's value of them, and
    /// makes lists of all others.
    pub exported: Vec<Arc<str>>,
    /// The number of frames of a composite.
    pub frame_count: u32,
    /// The decision that ended an approval step.
    pub approval: Option<Box<ApprovalDecision>>,
    /// When a wait, a child run or an unanswered approval ended: no attempt records that.
    pub wait_ended_at: Option<WallTime>,
}

impl NodeRecord {
    /// Whether the step has a result of its own although it had no process, as an approval, a wait
    /// and a child run have. Such steps always give a reason, and stubs never do.
    pub fn has_result_without_attempt(&self) -> bool {
        matches!(self.status, NodeStatus::Succeeded | NodeStatus::Failed)
            && self.attempts.is_empty()
            && self.frame_count == 0
            && (self.approval.is_some() || !self.reason.is_empty())
    }

    /// The snapshot of an attempt, by default of the last: the one in whose copy it ran, or that of
    /// the working tree. None if the project was not recorded.
    pub fn code_snapshot(&self, context: &RunContext, attempt: Option<u32>) -> Option<Digest> {
        let record = match attempt {
            Some(number) => self.attempt(number),
            None => self.attempts.last(),
        };
        let started_at = match record {
            Some(record) => Some(record.started_at),
            // Results from `--use-cached` have no attempts, and match the first snapshot.
            None if self.status == NodeStatus::Succeeded => Some(WallTime(0)),
            None => None,
        };
        context.snapshot_at(&self.path, started_at)
    }

    /// The one of a run's `identities` that describes the code of an attempt.
    pub fn code_identity<'a>(
        &self,
        context: &RunContext,
        identities: &'a [CodeIdentity],
        attempt: &AttemptRecord,
    ) -> Option<&'a CodeIdentity> {
        let snapshot = context.snapshot_at(&self.path, Some(attempt.started_at));
        let mut candidates = identities
            .iter()
            .filter(|identity| identity.snapshot == snapshot);
        let first = candidates.next()?;
        let is_running = attempt.status == AttemptStatus::Running;
        let end = attempt.started_at.plus(attempt.duration);
        // The first identity applies whatever its time: a worker's clock may lag the client's.
        let later = candidates.rfind(|identity| is_running || identity.since < end);
        Some(later.unwrap_or(first))
    }

    /// The number of the last attempt; 0 if there was none.
    pub fn last_attempt(&self) -> u32 {
        self.attempts.last().map_or(0, |attempt| attempt.number)
    }

    /// The attempt that led to the status. A skipped node has none: a retry skipped it, and its
    /// attempts are those of an earlier generation.
    pub fn deciding_attempt(&self) -> Option<&AttemptRecord> {
        if self.status == NodeStatus::Skipped {
            return None;
        }
        self.attempts.last()
    }

    /// How the node wrote an output.
    pub fn source_of(&self, output: &str) -> OutputSource {
        if self.exported.iter().any(|name| **name == *output) {
            OutputSource::Variable
        } else {
            OutputSource::File
        }
    }

    /// The attempt with this number. Lost attempts share their number with the repeated one; the
    /// last of them is returned.
    pub fn attempt(&self, number: u32) -> Option<&AttemptRecord> {
        self.attempts
            .iter()
            .rfind(|attempt| attempt.number == number)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct AttemptRecord {
    /// Counts from 1; a lost attempt and its repetition have the same number.
    pub number: u32,
    pub status: AttemptStatus,
    pub reason: Option<ExitReason>,
    pub started_at: WallTime,
    pub duration: Span,
    pub worker: Arc<str>,
    pub log: Option<LogRange>,
    pub last_lines: Arc<str>,
    /// None until the attempt has ended, and if nothing was measured.
    pub usage: Option<ResourceUsage>,
    /// The parameters that the attempt saw beyond the run's initial ones, sorted by name. Above
    /// [`crate::limits::ATTEMPT_PARAMETERS_BYTES_MAX`], parameters in an earlier record of the same frame
    /// are left out. The item of a map is the label of its frame. A step that has `with` has those
    /// values instead. The values of `${name}` placeholders are always included.
    pub parameters: Vec<(Arc<str>, Value)>,
    pub grant_index: LogIndex,
    pub record_index: LogIndex,
}

impl AttemptRecord {
    pub fn parameter(&self, name: &str) -> Option<&Value> {
        let index = self
            .parameters
            .binary_search_by(|(other, _)| (**other).cmp(name))
            .ok()?;
        Some(&self.parameters[index].1)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum AttemptStatus {
    Running,
    Succeeded,
    Failed,
    Cancelled,
    /// The worker or its supervisor died. The trial is repeated under the same number, because the
    /// loss does not use up an attempt. The run log shows at most
    /// [`crate::limits::LOST_ATTEMPTS_MAX`] of them.
    Lost,
    /// The worker was lost, and the trial must not run twice (`idempotent: false`).
    Unknown,
}

impl AttemptStatus {
    /// False for lost attempts: there is no process left that could report their end.
    pub fn has_duration(self) -> bool {
        !matches!(self, AttemptStatus::Lost | AttemptStatus::Unknown)
    }
}
