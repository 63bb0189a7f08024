//! The row of a node in an open frame: its status in 48 bytes, and the values it sees.

use dagmar_common::record::NodeStatus;
use dagmar_common::view::View;

use super::column::Freeze;

/// The empty link: no row.
pub(crate) const NONE: u32 = u32::MAX;

/// One node of an open frame. Some fields change their meaning when the node ends.
#[derive(Clone, Debug)]
pub(crate) struct NodeRow {
    pub status: NodeStatus,
    /// Failed attempts.
    pub failed: u8,
    /// Losses that count towards the crash limit, since its last failed attempt.
    pub crashes: u8,
    pub flags: NodeFlags,
    pub why: EndReason,
    /// Incoming edges that have ended.
    pub arrived: u32,
    pub frame: u32,
    /// Ready: the next node in its queue. Backoff: its timer. Composite: its group, also after the
    /// end.
    pub link: u32,
    /// Ready: the previous node in its queue. Ended: the node that caused the end.
    pub other: u32,
    /// The latest trial.
    pub trials: u32,
    /// The fence of its latest lease, live or lapsed; 0 if there was none.
    pub fence: u64,
    /// Ready, or waiting for its condition: its ready sequence. Ended: the index of the entry that
    /// ended it.
    pub at: u64,
    /// Values written by its ancestors and, once it has succeeded, by itself.
    pub view: View,
}

/// Flags for the results of incoming edges, and details of the status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeFlags(pub u8);

impl NodeFlags {
    pub const TAKEN: NodeFlags = NodeFlags(1);
    pub const NEEDS_FAILED: NodeFlags = NodeFlags(2);
    pub const NEEDS_SKIPPED: NodeFlags = NodeFlags(4);
    /// Waits for a timer, not for edges.
    pub const BACKOFF: NodeFlags = NodeFlags(8);
    /// The worker was told to stop the trial.
    pub const CANCELLING: NodeFlags = NodeFlags(16);
    /// Its workers were lost repeatedly, so its trial runs in isolation.
    pub const ISOLATED: NodeFlags = NodeFlags(32);
    /// Part of a failure handler's chain: once started, `fail_fast` does not stop it.
    pub const HANDLES: NodeFlags = NodeFlags(64);
    /// Waits for the value of its condition, for its section, or for an approval.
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
    Plain,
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
    Unknown,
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
    Declined,
    /// The condition could not be evaluated.
    BadCondition,
    /// A closing step of a stopped run found no worker in time, or ran too long.
    ClosingTimeout,
    /// The section that a step generated could not be compiled.
    BadSection,
    /// A user approved or rejected the node.
    Decided,
}

impl EndReason {
    /// Whether the chain continues after this skipped node.
    pub fn is_bypassed(self) -> bool {
        matches!(self, EndReason::Disabled | EndReason::Bypassed)
    }
}

impl NodeRow {
    pub fn new(frame: u32) -> Self {
        NodeRow {
            status: NodeStatus::Waiting,
            failed: 0,
            crashes: 0,
            flags: NodeFlags::default(),
            why: EndReason::Plain,
            arrived: 0,
            frame,
            link: NONE,
            other: NONE,
            trials: NONE,
            fence: 0,
            at: 0,
            view: View::default(),
        }
    }
}

impl Freeze for NodeRow {}

/// A node of an ended frame whose rows were freed. Frames that ended identically and have no trials
/// share these rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PastNode {
    pub status: NodeStatus,
    pub why: EndReason,
    pub cause: u32,
    pub trials: u32,
    pub group: u32,
    pub ended: u64,
}

impl PastNode {
    pub fn of(row: &NodeRow) -> Self {
        PastNode {
            status: row.status,
            why: row.why,
            cause: row.other,
            trials: row.trials,
            group: row.link,
            ended: row.at,
        }
    }

    /// Whether it has neither trials nor frames.
    pub fn is_plain(&self) -> bool {
        self.trials == NONE && self.group == NONE
    }

    /// Whether both are plain and equal, ignoring their end time.
    pub fn is_like(&self, other: &PastNode) -> bool {
        self.is_plain()
            && other.is_plain()
            && (self.status, self.why, self.cause) == (other.status, other.why, other.cause)
    }
}

impl Freeze for PastNode {}
