//! The row of a node in an open frame: its status in 48 bytes, and the values it sees.
//!
//! A *frame* is one instance of a section, such as a map item. A *composite* is a node that runs
//! frames, such as a map, and its *group* is the row that tracks them.

use dagmar_common::ids::{LogIndex, NodeNo};
use dagmar_common::record::{NodeStatus, StepState};
use dagmar_common::scope::ValueView;

use super::cow_table::Freeze;
use super::lease::NO_FENCE;

/// The empty link: no row.
pub(crate) const NONE: u32 = u32::MAX;

/// The number in a stored link, which takes half the space of an `Option`.
pub(super) fn from_link(link: u32) -> Option<u32> {
    (link != NONE).then_some(link)
}

pub(super) fn to_link(number: Option<u32>) -> u32 {
    number.unwrap_or(NONE)
}

/// One node of an open frame. A run can have millions, so to keep the row small, `link`,
/// `back_link` and `at` each serve several phases of the node's life. Only snapshots use these
/// three fields directly; other code uses the accessors for each meaning.
#[derive(Clone, Debug)]
pub(crate) struct NodeRow {
    /// A running composite is `Leased` too, although it has no lease.
    pub status: NodeStatus,
    pub failed_attempts: u8,
    /// Losses that count towards the crash limit, since its last failed attempt.
    pub crashes: u8,
    /// Whether one of its attempts has saved a checkpoint.
    pub has_checkpoint: bool,
    pub flags: NodeFlags,
    pub end_reason: EndReason,
    /// Incoming edges that have ended.
    pub ended_edges: u32,
    pub frame: u32,
    /// Holds [`Self::next_in_queue`], [`Self::backoff_timer`] or [`Self::group`].
    pub link: u32,
    /// Holds [`Self::previous_in_queue`] or [`Self::skip_cause`].
    pub back_link: u32,
    /// The row of its latest ended trial, or [`NONE`].
    pub last_trial: u32,
    /// The fence (number) of its latest lease, live or expired, or [`NO_FENCE`].
    pub fence: u64,
    /// Holds [`Self::ready_sequence`], [`Self::decision_ticket`] or [`NodeSummary::ended_at`].
    pub at: u64,
    /// Values written by its ancestors and, once it has succeeded, by itself.
    pub view: ValueView,
}

/// Flags for the results of incoming edges, and details of the status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeFlags(pub u8);

impl NodeFlags {
    pub const EDGE_TAKEN: NodeFlags = NodeFlags(1);
    /// A predecessor has failed or was skipped after a failure. The node may run nevertheless.
    pub const UPSTREAM_FAILED: NodeFlags = NodeFlags(2);
    /// A step in its `needs` has not succeeded.
    pub const NEEDS_UNMET: NodeFlags = NodeFlags(4);
    /// Waits for a timer, not for edges.
    pub const BACKOFF: NodeFlags = NodeFlags(8);
    /// The worker was asked to stop the trial.
    pub const CANCELLING: NodeFlags = NodeFlags(16);
    /// Its workers were lost repeatedly, so its trial runs in isolation.
    pub const ISOLATED: NodeFlags = NodeFlags(32);
    /// Part of a failure handler's chain: once started, `fail_fast` does not stop it.
    pub const IN_HANDLER: NodeFlags = NodeFlags(64);
    /// Waits for the value of its condition, for its section, or as a step without a process.
    pub const DECIDING: NodeFlags = NodeFlags(128);

    pub fn has(self, flag: NodeFlags) -> bool {
        self.0 & flag.0 != 0
    }

    pub fn set(&mut self, flag: NodeFlags) {
        self.0 |= flag.0;
    }

    pub fn clear(&mut self, flag: NodeFlags) {
        self.0 &= !flag.0;
    }
}

/// Why a node ended, if its trials do not show it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum EndReason {
    #[default]
    Normal,
    UpstreamFailed,
    UpstreamSkipped,
    NotReached,
    CrashLimit,
    NoParameter,
    NotAList,
    RunStopped,
    CancelUnconfirmed,
    ItemsFailed,
    /// The task may have run, and must not run twice.
    OutcomeUnknown,
    /// The step reuses the result of an earlier generation; its imported record has the reason.
    Reused,
    /// No branch of a conditional has the name that was looked for.
    NoBranch,
    /// Another step failed, and `fail_fast` stopped the rest.
    FailFast,
    /// `enabled: false`; its `next` is taken.
    Disabled,
    /// The condition was false; `next` is taken.
    Bypassed,
    /// The condition was false, and nothing else led to the step.
    ConditionFalse,
    /// The condition could not be evaluated.
    ConditionError,
    /// A finalizer of a stopped run found no worker in time, or ran too long.
    FinalizerTimeout,
    /// The section that a step generated could not be compiled.
    SectionError,
    /// A wait is over, has timed out or has failed; the run has the text.
    WaitEnded,
    /// A user approved or rejected the node.
    ApprovalDecided,
    /// A value that the step names in `with` or in a placeholder is missing or unusable.
    BindError,
    /// The items of a map could not be computed.
    ItemsError,
    /// A map has succeeded although some of its items failed.
    FailuresAllowed,
    /// The values in the `with` of a section are too large together.
    ArgumentsTooLarge,
    /// The condition reads a step in the state `upstream_failed`, and does not mention that state.
    Blocked,
    /// Like `Blocked`, but `next` is taken, because the chain leads to `fail`.
    BlockedBeforeFail,
}

impl EndReason {
    /// Whether the chain continues after this skipped node.
    pub fn is_bypassed(self) -> bool {
        matches!(
            self,
            EndReason::Disabled | EndReason::Bypassed | EndReason::BlockedBeforeFail
        )
    }

    /// Whether the run keeps a text that explains this end, in its `decision_errors`.
    pub fn has_text(self) -> bool {
        matches!(
            self,
            EndReason::ConditionError
                | EndReason::SectionError
                | EndReason::ItemsError
                | EndReason::BindError
                | EndReason::WaitEnded
        )
    }

    fn is_upstream_failure(self) -> bool {
        matches!(
            self,
            EndReason::UpstreamFailed | EndReason::Blocked | EndReason::BlockedBeforeFail
        )
    }
}

impl NodeRow {
    pub fn new(frame: u32) -> Self {
        NodeRow {
            status: NodeStatus::Waiting,
            failed_attempts: 0,
            crashes: 0,
            has_checkpoint: false,
            flags: NodeFlags::default(),
            end_reason: EndReason::Normal,
            ended_edges: 0,
            frame,
            link: NONE,
            back_link: NONE,
            last_trial: NONE,
            fence: NO_FENCE,
            at: 0,
            view: ValueView::default(),
        }
    }

    /// For a ready node: the row of the node behind it in its queue.
    pub fn next_in_queue(&self) -> Option<u32> {
        from_link(self.link)
    }

    pub fn set_next_in_queue(&mut self, row: Option<u32>) {
        self.link = to_link(row);
    }

    /// For a ready node: the row of the node ahead of it in its queue.
    pub fn previous_in_queue(&self) -> Option<u32> {
        from_link(self.back_link)
    }

    pub fn set_previous_in_queue(&mut self, row: Option<u32>) {
        self.back_link = to_link(row);
    }

    /// The timer that will make the node ready again, if it is in a backoff.
    pub fn backoff_timer(&self) -> Option<u32> {
        self.flags.has(NodeFlags::BACKOFF).then_some(self.link)
    }

    pub fn start_backoff(&mut self, timer: u32) {
        self.flags.set(NodeFlags::BACKOFF);
        self.link = timer;
    }

    pub fn end_backoff(&mut self) {
        self.flags.clear(NodeFlags::BACKOFF);
        self.link = NONE;
    }

    /// The node's group, if it is a composite that has started. It keeps the group when it ends.
    pub fn group(&self) -> Option<u32> {
        // Only tasks are ever queued or in a backoff, and their link is empty at all other times.
        if self.status == NodeStatus::Ready || self.flags.has(NodeFlags::BACKOFF) {
            return None;
        }
        from_link(self.link)
    }

    pub fn set_group(&mut self, group: u32) {
        self.link = group;
    }

    /// The node in the same section because of which this one was skipped. For a node that has not
    /// started, this is the cause that a skip would have, given the edges that have ended so far.
    pub fn skip_cause(&self) -> Option<NodeNo> {
        if self.status == NodeStatus::Ready {
            return None;
        }
        from_link(self.back_link).map(NodeNo)
    }

    pub fn set_skip_cause(&mut self, cause: Option<NodeNo>) {
        self.back_link = to_link(cause.map(|node| node.0));
    }

    /// For a ready or leased task: its position in the order in which nodes became ready.
    pub fn ready_sequence(&self) -> u64 {
        self.at
    }

    pub fn set_ready_sequence(&mut self, sequence: u64) {
        self.at = sequence;
    }

    /// For a node that waits for a decision: the number of its request, which the answer quotes.
    pub fn decision_ticket(&self) -> u64 {
        self.at
    }

    pub fn set_decision_ticket(&mut self, ticket: u64) {
        self.at = ticket;
    }

    pub fn clear_decision_ticket(&mut self) {
        self.at = 0;
    }

    pub fn set_ended_at(&mut self, entry: LogIndex) {
        self.at = entry.0;
    }

    pub fn last_trial(&self) -> Option<u32> {
        from_link(self.last_trial)
    }

    /// Whether the node no longer waits for its predecessors, and has not ended.
    pub fn is_in_progress(&self) -> bool {
        match self.status {
            NodeStatus::Waiting => {
                self.flags.has(NodeFlags::BACKOFF) || self.flags.has(NodeFlags::DECIDING)
            }
            NodeStatus::Ready | NodeStatus::Leased => true,
            _ => false,
        }
    }

    pub fn was_ever_leased(&self) -> bool {
        self.fence != NO_FENCE
    }

    pub fn step_state(&self) -> StepState {
        match self.status {
            NodeStatus::Succeeded => StepState::Succeeded,
            NodeStatus::Failed => StepState::Failed,
            NodeStatus::Skipped if self.end_reason.is_upstream_failure() => {
                StepState::UpstreamFailed
            }
            NodeStatus::Skipped => StepState::Skipped,
            NodeStatus::Cancelled => StepState::Cancelled,
            NodeStatus::Waiting | NodeStatus::Ready | NodeStatus::Leased => StepState::Running,
        }
    }
}

impl Freeze for NodeRow {}

/// A node of an ended frame whose rows were freed. Frames that ended identically and have no trials
/// share these rows. `cause`, `last_trial` and `group` can be [`NONE`]; see their accessors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeSummary {
    pub status: NodeStatus,
    pub end_reason: EndReason,
    pub cause: u32,
    pub last_trial: u32,
    pub group: u32,
    /// The index of the log entry that ended the node.
    pub ended_at: u64,
}

impl NodeSummary {
    pub fn from_row(row: &NodeRow) -> Self {
        NodeSummary {
            status: row.status,
            end_reason: row.end_reason,
            cause: to_link(row.skip_cause().map(|node| node.0)),
            last_trial: row.last_trial,
            group: to_link(row.group()),
            ended_at: row.at,
        }
    }

    /// The node in the same section because of which this one was skipped.
    pub fn skip_cause(&self) -> Option<NodeNo> {
        from_link(self.cause).map(NodeNo)
    }

    pub fn last_trial(&self) -> Option<u32> {
        from_link(self.last_trial)
    }

    /// The node's group, if it is a composite that has started.
    pub fn group(&self) -> Option<u32> {
        from_link(self.group)
    }

    /// Whether it has neither trials nor frames.
    pub fn is_trivial(&self) -> bool {
        self.last_trial().is_none() && self.group().is_none()
    }

    /// Whether both are trivial and equal, ignoring their end time.
    pub fn is_equivalent(&self, other: &NodeSummary) -> bool {
        self.is_trivial()
            && other.is_trivial()
            && (self.status, self.end_reason, self.cause)
                == (other.status, other.end_reason, other.cause)
    }
}

impl Freeze for NodeSummary {}
