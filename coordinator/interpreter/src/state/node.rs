//! The state of one node of a run: a [`NodeRow`] while its frame is open, and a smaller
//! [`NodeSummary`] afterwards.
//!
//! A run keeps its nodes, frames and trials in tables, whose rows refer to each other by number. A
//! chain is a sequence of steps that are connected by their `next` keys.
//!
//! The state machine cannot work out everything itself, for example the value of a step's `when`
//! condition. The node then requests a decision, and waits until the answer arrives as a command
//! in the Raft log.

use std::mem::replace;

use dagmar_run_log::NodeStatus;
use dagmar_state_types::cow_table::Freeze;
use dagmar_types::graph::StepState;
use dagmar_types::ids::{LogIndex, NodeNo};
use dagmar_types::scope::ValueView;

use super::lease::NO_FENCE;

/// The row number that refers to no row.
pub const NONE: u32 = u32::MAX;

/// Decodes an optional row number. We store [`NONE`] for an absent one, because `Option<u32>` is
/// twice as large.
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
pub struct NodeRow {
    /// A running composite is `Leased` too, although it has no lease.
    pub status: NodeStatus,
    pub failed_attempts: u8,
    /// How often a worker was lost while running this task, which suggests that the task crashes
    /// its workers. An ordinary failed attempt resets the count, since the worker survived it.
    pub crashes: u8,
    /// Whether one of its attempts has saved a checkpoint.
    pub has_checkpoint: bool,
    pub flags: NodeFlags,
    pub(crate) end_reason: EndReason,
    /// The number of incoming edges whose source node has ended.
    pub(crate) ended_edges: u32,
    pub frame: u32,
    /// Holds [`Self::next_in_queue`], [`Self::backoff_timer`] or [`Self::group`].
    pub(crate) link: u32,
    /// Holds [`Self::previous_in_queue`] or [`Self::skip_cause`].
    pub(crate) back_link: u32,
    /// The row of its latest ended trial, or [`NONE`].
    pub(crate) last_trial: u32,
    /// The fence (number) of its latest lease, live or expired, or [`NO_FENCE`].
    pub fence: u64,
    /// Holds [`Self::ready_sequence`], [`Self::decision_ticket`] or [`NodeSummary::ended_at`].
    pub(crate) at: u64,
    /// Values written by its ancestors and, once it has succeeded, by itself.
    pub(crate) view: ValueView,
}

/// Flags for the results of incoming edges, and details of the status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeFlags(pub u8);

impl NodeFlags {
    /// A predecessor has passed control to this node, for example through its `next`.
    pub const EDGE_TAKEN: NodeFlags = NodeFlags(1);
    /// A predecessor has failed or was skipped after a failure. The node may run nevertheless.
    pub const UPSTREAM_FAILED: NodeFlags = NodeFlags(2);
    /// A step in its `needs` has not succeeded.
    pub const NEEDS_UNMET: NodeFlags = NodeFlags(4);
    /// The node is `Waiting` for the delay before its next trial, rather than for predecessors.
    pub const BACKOFF: NodeFlags = NodeFlags(8);
    /// The worker was asked to stop the trial.
    pub const CANCELLING: NodeFlags = NodeFlags(16);
    /// Workers were lost repeatedly while running this task. It now gets a whole worker to itself,
    /// so that another crash does not take other trials with it.
    pub const ISOLATED: NodeFlags = NodeFlags(32);
    /// The node is in the chain of a failure handler. Once such a chain has started, `fail_fast`
    /// does not stop it.
    pub const IN_HANDLER: NodeFlags = NodeFlags(64);
    /// The node is `Waiting` for a decision, such as the value of its condition or the compiled
    /// form of a generated section. Steps without a process, such as approvals, also wait this way.
    pub const DECIDING: NodeFlags = NodeFlags(128);

    #[inline]
    pub fn has(self, flag: NodeFlags) -> bool {
        self.0 & flag.0 != 0
    }

    #[inline]
    pub fn set(&mut self, flag: NodeFlags) {
        self.0 |= flag.0;
    }

    #[inline]
    pub fn clear(&mut self, flag: NodeFlags) {
        self.0 &= !flag.0;
    }
}

/// Why a node ended, if its trials do not show it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EndReason {
    /// There is nothing to add to the status and the trials.
    #[default]
    Normal,
    UpstreamFailed,
    /// A step in its `needs` was skipped or cancelled.
    UpstreamSkipped,
    /// No predecessor passed control to the node.
    NotReached,
    /// [`NodeRow::crashes`] has reached its limit.
    CrashLimit,
    /// A composite lacks a parameter that it needs to start, such as the list of a map.
    NoParameter,
    /// The value that a map should iterate over is not a list.
    NotAList,
    RunStopped,
    /// The trial was being cancelled, but its worker was lost before confirming that it stopped.
    CancelUnconfirmed,
    /// More frames of a composite have failed than it tolerates.
    ItemsFailed,
    /// The lease of an `at_most_once` task expired. The task may have run, so we cannot repeat it.
    OutcomeUnknown,
    /// The run was retried, and this step keeps its earlier result. The original reason is in the
    /// record that was imported from that generation.
    Reused,
    /// No branch of a conditional has the name that was looked for.
    NoBranch,
    /// Another step failed, and `fail_fast` stopped the rest. Also used if the call or the streamed
    /// item around the step was cancelled.
    FailFast,
    /// The step has `enabled: false`. It is skipped, and its chain continues.
    Disabled,
    /// The condition was false. The step is skipped, and its chain continues.
    Bypassed,
    /// The condition was false. Unlike with `Bypassed`, no chain had reached the step, so its
    /// `next` is not followed.
    ConditionFalse,
    /// The condition could not be evaluated.
    ConditionError,
    /// The run was stopped, and this cleanup step found no worker in time or ran too long.
    FinalizerTimeout,
    /// The section that a step generated could not be compiled.
    SectionError,
    /// A step that waits for something has finished, timed out or failed. A separately stored
    /// message says which; see [`Self::has_text`].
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
    /// The condition refers to a step that was skipped because of a failure. We skip this step too,
    /// since its condition does not handle that case by naming the state `upstream_failed`.
    Blocked,
    /// Like `Blocked`, in a chain that leads to the terminal node `fail`. Such a chain has to
    /// continue, or the run would succeed.
    BlockedBeforeFail,
    /// The step tried to add a call or an item that the run could not accept.
    RequestRefused,
    /// A dynamic function has failed, and replaying its calls would be wrong or was in vain.
    ReplayFailed,
    /// A call could never start, because functions that wait for their calls hold what it needs.
    Deadlock,
}

impl EndReason {
    /// Whether the chain continues after this skipped node.
    pub fn is_bypassed(self) -> bool {
        matches!(
            self,
            EndReason::Disabled | EndReason::Bypassed | EndReason::BlockedBeforeFail
        )
    }

    /// Whether this reason comes with a message for the user. A row has no room for one, so it is
    /// stored in the run's `decision_errors` map, under the path of the step.
    pub fn has_text(self) -> bool {
        matches!(
            self,
            EndReason::ConditionError
                | EndReason::SectionError
                | EndReason::ItemsError
                | EndReason::BindError
                | EndReason::RequestRefused
                | EndReason::ReplayFailed
                | EndReason::Deadlock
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
    #[inline]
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

    /// The node's group, if it is a composite that has started. It keeps the group when it ends.
    #[inline]
    pub fn group(&self) -> Option<u32> {
        // In these two states, `link` holds a neighbour in the queue or a timer. Only tasks get
        // into them, and at all other times the link of a task is empty, so any other link is a
        // group.
        if self.status == NodeStatus::Ready || self.flags.has(NodeFlags::BACKOFF) {
            return None;
        }
        from_link(self.link)
    }

    /// The node in the same section because of which this one was skipped. For a node that has not
    /// started, this is the cause that a skip would have, given the edges that have ended so far.
    pub fn skip_cause(&self) -> Option<NodeNo> {
        // A ready node uses `back_link` for its queue.
        if self.status == NodeStatus::Ready {
            return None;
        }
        from_link(self.back_link).map(NodeNo)
    }

    pub fn set_skip_cause(&mut self, cause: Option<NodeNo>) {
        self.back_link = to_link(cause.map(|node| node.0));
    }

    /// For a ready or leased task: its position in the order in which nodes became ready.
    #[inline]
    pub fn ready_sequence(&self) -> u64 {
        self.at
    }

    /// For a node that waits for a decision: the number of its request. Rows are reused, so the
    /// answer carries this number to show which request it belongs to.
    #[inline]
    pub fn decision_ticket(&self) -> u64 {
        self.at
    }

    pub fn set_decision_ticket(&mut self, ticket: u64) {
        self.at = ticket;
    }

    pub fn clear_decision_ticket(&mut self) {
        self.at = 0;
    }

    pub fn last_trial(&self) -> Option<u32> {
        from_link(self.last_trial)
    }

    /// Whether the node no longer waits for its predecessors, and has not ended.
    #[inline]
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

/// The transitions of a node. Those that change its status return the previous one.
impl NodeRow {
    #[inline]
    pub(crate) fn make_ready(&mut self, sequence: u64) -> NodeStatus {
        self.at = sequence;
        replace(&mut self.status, NodeStatus::Ready)
    }

    pub(crate) fn start_composite(&mut self, group: u32) -> NodeStatus {
        self.link = group;
        replace(&mut self.status, NodeStatus::Leased)
    }

    pub(crate) fn start_backoff(&mut self, timer: u32) -> NodeStatus {
        self.flags.set(NodeFlags::BACKOFF);
        self.link = timer;
        replace(&mut self.status, NodeStatus::Waiting)
    }

    pub(crate) fn end_backoff(&mut self) {
        self.flags.clear(NodeFlags::BACKOFF);
        self.link = NONE;
    }

    /// The worker of its expired lease is alive after all, so the loss was not a crash.
    pub(crate) fn reacquire(&mut self, isolate_after: u32) -> NodeStatus {
        self.crashes = self.crashes.saturating_sub(1);
        if u32::from(self.crashes) < isolate_after {
            self.flags.clear(NodeFlags::ISOLATED);
        }
        replace(&mut self.status, NodeStatus::Leased)
    }

    /// A worker has survived a trial, so the step is no longer suspected of crashing its workers.
    pub(crate) fn forget_crashes(&mut self) {
        self.crashes = 0;
        self.flags.clear(NodeFlags::ISOLATED);
    }

    #[inline]
    pub(crate) fn end(
        &mut self,
        status: NodeStatus,
        reason: EndReason,
        cause: Option<NodeNo>,
        entry: LogIndex,
    ) -> NodeStatus {
        self.end_reason = reason;
        self.set_skip_cause(cause);
        self.at = entry.0;
        self.flags.clear(NodeFlags::BACKOFF);
        self.flags.clear(NodeFlags::CANCELLING);
        replace(&mut self.status, status)
    }
}

// The copy-on-write tables require this of their rows. Only a row that contains further tables has
// anything to do in it.
impl Freeze for NodeRow {}

/// A node of an ended frame whose rows were freed. Frames that ended identically and have no trials
/// share these rows. `cause`, `last_trial` and `group` can be [`NONE`]; see their accessors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeSummary {
    pub status: NodeStatus,
    pub(crate) end_reason: EndReason,
    pub(crate) cause: u32,
    pub(crate) last_trial: u32,
    pub(crate) group: u32,
    /// The index of the log entry that ended the node.
    pub(crate) ended_at: u64,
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
    #[inline]
    pub fn group(&self) -> Option<u32> {
        from_link(self.group)
    }

    /// Whether it has neither trials nor frames.
    pub fn is_trivial(&self) -> bool {
        self.last_trial().is_none() && self.group().is_none()
    }

    /// Whether one summary can stand for both nodes, so that their frames can share it. We ignore
    /// the end times.
    pub fn is_equivalent(&self, other: &NodeSummary) -> bool {
        self.is_trivial()
            && other.is_trivial()
            && (self.status, self.end_reason, self.cause)
                == (other.status, other.end_reason, other.cause)
    }
}

impl Freeze for NodeSummary {}
