//! The row of a node in an open frame: its status in 48 bytes, and the values it sees.

use dagmar_common::record::{NodeStatus, StepState};
use dagmar_common::scope::ValueView;

use super::cow_table::Freeze;
use super::lease::NO_FENCE;

/// The empty link: no row.
pub(crate) const NONE: u32 = u32::MAX;

/// One node of an open frame. A run can have millions, so to keep the row small, `link`,
/// `back_link` and `at` each serve several phases of the node's life.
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
    /// - While the node is ready: the row of the next node in its queue.
    /// - During a backoff: its timer.
    /// - For a composite that has started or ended: its group.
    /// - Otherwise [`NONE`].
    pub link: u32,
    /// - While the node is ready: the row of the previous node in its queue.
    /// - While it waits for edges, and once it is skipped: the cause of the skip, as the number of a
    ///   node in its section.
    /// - [`NONE`] if there is no such node.
    pub back_link: u32,
    /// The row of its latest ended trial, or [`NONE`].
    pub last_trial: u32,
    /// The fence of its latest lease, live or expired, or [`NO_FENCE`].
    pub fence: u64,
    /// - While the node is ready: its position in the order in which nodes became ready.
    /// - While it waits for a decision: the ticket that the decision must quote.
    /// - Once it has ended: the index of the log entry that ended it.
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
/// share these rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeSummary {
    pub status: NodeStatus,
    pub end_reason: EndReason,
    pub cause: u32,
    pub last_trial: u32,
    pub group: u32,
    pub ended_at: u64,
}

impl NodeSummary {
    pub fn from_row(row: &NodeRow) -> Self {
        NodeSummary {
            status: row.status,
            end_reason: row.end_reason,
            cause: row.back_link,
            last_trial: row.last_trial,
            group: row.link,
            ended_at: row.at,
        }
    }

    /// Whether it has neither trials nor frames.
    pub fn is_trivial(&self) -> bool {
        self.last_trial == NONE && self.group == NONE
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
