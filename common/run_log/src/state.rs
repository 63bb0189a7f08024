//! The state of a run as users see it: its status, refined by what holds it up.
//!
//! Records store a [`RunStatus`] and an optional [`RunHold`], and [`RunState`] combines the two. A
//! paused run, for example, has the status `Running` and the hold `Paused`.

use bincode::{Decode, Encode};

use super::{RunRecord, RunStatus, RunSummary};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RunState {
    Queued,
    Running,
    Paused,
    AwaitingApproval,
    Interrupted,
    Succeeded,
    Stale,
    Failed,
    Cancelled,
}

/// Why a run does not simply proceed or, once it has succeeded, is not simply done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum RunHold {
    /// Running steps finish, and no others start.
    Paused,
    /// At least one step waits for an approval. Others may still be running.
    AwaitingApproval,
    /// The process that owned the run is gone.
    Interrupted,
    /// No step starts until other runs of the deployed pipeline have ended.
    Queued,
    /// Something that it was built from has changed since. This is derived whenever the run is read.
    Stale,
}

impl RunState {
    pub fn of(status: RunStatus, hold: Option<RunHold>) -> Self {
        match (status, hold) {
            (RunStatus::Running, None | Some(RunHold::Stale)) => RunState::Running,
            (RunStatus::Running, Some(RunHold::Paused)) => RunState::Paused,
            (RunStatus::Running, Some(RunHold::AwaitingApproval)) => RunState::AwaitingApproval,
            (RunStatus::Running, Some(RunHold::Interrupted)) => RunState::Interrupted,
            (RunStatus::Running, Some(RunHold::Queued)) => RunState::Queued,
            (RunStatus::Succeeded, Some(RunHold::Stale)) => RunState::Stale,
            (RunStatus::Succeeded, _) => RunState::Succeeded,
            (RunStatus::Failed, _) => RunState::Failed,
            (RunStatus::Cancelled, _) => RunState::Cancelled,
        }
    }

    pub fn status(self) -> RunStatus {
        match self {
            RunState::Queued
            | RunState::Running
            | RunState::Paused
            | RunState::AwaitingApproval
            | RunState::Interrupted => RunStatus::Running,
            RunState::Succeeded | RunState::Stale => RunStatus::Succeeded,
            RunState::Failed => RunStatus::Failed,
            RunState::Cancelled => RunStatus::Cancelled,
        }
    }

    pub fn hold(self) -> Option<RunHold> {
        match self {
            RunState::Queued => Some(RunHold::Queued),
            RunState::Paused => Some(RunHold::Paused),
            RunState::AwaitingApproval => Some(RunHold::AwaitingApproval),
            RunState::Interrupted => Some(RunHold::Interrupted),
            RunState::Stale => Some(RunHold::Stale),
            RunState::Running | RunState::Succeeded | RunState::Failed | RunState::Cancelled => {
                None
            }
        }
    }

    /// The value of `state` in JSON output. Scripts compare it, so it never changes.
    pub fn as_str(self) -> &'static str {
        match self {
            RunState::Queued => "queued",
            RunState::Running => "running",
            RunState::Paused => "paused",
            RunState::AwaitingApproval => "awaiting_approval",
            RunState::Interrupted => "interrupted",
            RunState::Succeeded => "succeeded",
            RunState::Stale => "stale",
            RunState::Failed => "failed",
            RunState::Cancelled => "cancelled",
        }
    }
}

impl RunRecord {
    pub fn state(&self) -> RunState {
        RunState::of(self.status, self.hold)
    }
}

impl RunSummary {
    pub fn state(&self) -> RunState {
        RunState::of(self.status, self.hold)
    }
}
