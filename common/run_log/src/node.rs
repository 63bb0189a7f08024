//! The record of one node and its attempts, and counts of nodes by status.
//!
//! A node has one record for each frame in which it runs: the step `fit` of a map has the records
//! `each.0.fit`, `each.1.fit`, and so on.

use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_types::artifact::Artifact;
use dagmar_types::context::{CodeIdentity, ProjectEdit, RunContext};
use dagmar_types::ids::{Digest, LogIndex};
use dagmar_types::lease::{ExitReason, LogRange};
use dagmar_types::metadata::StepMetadata;
use dagmar_types::output::OutputSource;
use dagmar_types::time::{Span, WallTime};
use dagmar_types::usage::ResourceUsage;
use dagmar_types::value::Value;
use serde::Serialize;

use super::{ApprovalDecision, RankRecord};

/// The number of nodes by status, without terminals, in all frames of a run or composite.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize)]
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
        // This relies on the order of the variants: all final statuses come last.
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
    /// The values that the node has returned, sorted by name.
    pub outputs: Vec<(Arc<str>, Value)>,
    /// Outputs that came as exported variables: a map keeps the last item's value of them, and
    /// makes lists of all others.
    pub exported: Vec<Arc<str>>,
    pub artifacts: Vec<Artifact>,
    pub metadata: StepMetadata,
    /// The number of frames of a composite.
    pub frame_count: u32,
    /// The decision that ended an approval step.
    pub approval: Option<Box<ApprovalDecision>>,
    /// When a wait, a child run or an unanswered approval ended: no attempt records that.
    pub wait_ended_at: Option<WallTime>,
}

impl NodeRecord {
    /// As a section has whose function has made other calls than in an earlier attempt.
    pub fn has_warning(&self) -> bool {
        self.reason.starts_with("warning: ")
    }

    /// The edits of the working tree that the last attempt may have seen.
    pub fn project_edits<'c>(&self, context: &'c RunContext) -> Vec<&'c ProjectEdit> {
        match self.attempts.last() {
            Some(attempt) => attempt.project_edits(context),
            None => Vec::new(),
        }
    }

    /// Whether the step has a result of its own although it had no process, as an approval, a wait
    /// and a child run have. Such steps always give a reason, and stubs never do.
    pub fn has_result_without_attempt(&self) -> bool {
        matches!(self.status, NodeStatus::Succeeded | NodeStatus::Failed)
            && self.attempts.is_empty()
            && self.frame_count == 0
            && (self.approval.is_some() || !self.reason.is_empty())
    }

    /// The snapshot of the project's code with which an attempt ran, by default the last attempt.
    /// None if the project was not recorded.
    pub fn code_snapshot(&self, context: &RunContext, attempt: Option<u32>) -> Option<Digest> {
        let record = match attempt {
            Some(number) => self.attempt(number),
            None => self.attempts.last(),
        };
        let started_at = match record {
            Some(record) => Some(record.started_at),
            // Results from `--use-cached` have no attempts. Time 0 selects the run's first snapshot.
            None if self.status == NodeStatus::Succeeded => Some(WallTime(0)),
            // Without a time, the current snapshot is selected.
            None => None,
        };
        context.snapshot_at(&self.path, started_at)
    }

    /// The one of a run's `identities` that describes the code of an attempt: the latest for its
    /// snapshot that was recorded before the attempt ended. `identities` are oldest first.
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

    /// The attempt that led to the status. A skipped node has none: if it has attempts at all, they
    /// are from before the retry that skipped it.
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
    /// The parameters that the attempt was given, sorted by name.
    ///
    /// For a step that has `with`, the parameters are those that `with` lists. For other steps, they
    /// are all except the run's initial ones and the item of a map, which is the label of the frame.
    /// If these exceed [`dagmar_types::limits::ATTEMPT_PARAMETERS_BYTES_MAX`], the ones in an earlier record
    /// of the same frame are left out. The values of `${name}` placeholders are always included.
    pub parameters: Vec<(Arc<str>, Value)>,
    /// The artifacts of earlier steps that its patterns may have matched.
    pub artifacts: Vec<Artifact>,
    /// The entry of the Raft log that granted the lease.
    pub grant_index: LogIndex,
    /// The entry of the Raft log that recorded the outcome; 0 while the attempt is running.
    pub record_index: LogIndex,
    /// The processes of a step with `nodes`, in order. Empty for any other step.
    pub ranks: Vec<RankRecord>,
}

impl AttemptRecord {
    /// The edits of the working tree that the attempt may have seen.
    pub fn project_edits<'c>(&self, context: &'c RunContext) -> Vec<&'c ProjectEdit> {
        let edits = context.project_edits.iter();
        edits.filter(|edit| self.overlaps(edit)).collect()
    }

    fn overlaps(&self, edit: &ProjectEdit) -> bool {
        let is_running = self.status == AttemptStatus::Running;
        let ended_at = self.started_at.plus(self.duration);
        let ended_before_edit = !is_running && edit.since.is_some_and(|since| ended_at <= since);
        let started_after_edit = edit.until.is_some_and(|until| until < self.started_at);
        !ended_before_edit && !started_after_edit
    }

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
    /// [`dagmar_types::limits::LOST_ATTEMPTS_MAX`] of them.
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
