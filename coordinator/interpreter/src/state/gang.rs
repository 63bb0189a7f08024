//! The running attempt of a step with `nodes`: a gang and its ranks.
//!
//! Each rank has a lease of its own. Their fences are consecutive, and the step's node has that of
//! rank 0. When a rank ends, its lease frees its resources, but stays in the table until all ranks
//! have ended. That keeps its log and its stored files attributed to the run.

use std::net::SocketAddr;
use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_run_log::AttemptStatus;
use dagmar_types::ids::{Digest, Fence, WorkerNo};
use dagmar_types::lease::{Barrier, ExitReason, LogRange, Outcome, TrialStatus};
use dagmar_types::time::Span;

#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct Gang {
    pub ranks: Vec<Rank>,
    /// Where rank 0 listens, once its worker has said so.
    pub(crate) address: Option<SocketAddr>,
    /// Whether the start barrier is open. Before that, no process can have run.
    pub(crate) has_started: bool,
    /// Whether the ranks were told to stop, because the attempt cannot succeed or is cancelled.
    pub is_stopping: bool,
}

#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct Rank {
    pub fence: Fence,
    pub worker: WorkerNo,
    /// The latest barrier that it has reached.
    pub barrier: Option<Barrier>,
    /// The checkpoint with which it has reached the start barrier.
    pub(crate) checkpoint: Option<Digest>,
    pub end: Option<RankEnd>,
}

#[derive(Clone, Debug, Encode, Decode)]
pub enum RankEnd {
    Reported {
        outcome: Box<Outcome>,
        /// The digest of the outcome as it was sent, to recognise a duplicate.
        digest: u64,
    },
    /// It was told to stop before its process had started.
    Withdrawn,
    Interrupted(Interruption),
}

/// How the lease of a rank has ended without an outcome. `LeaseExpiry` explains the fields.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct Interruption {
    pub(crate) is_worker_lost: bool,
    pub(crate) is_crash: bool,
    pub(crate) backs_off: bool,
    pub(crate) may_run_for: Option<Span>,
    pub(crate) staging_failure: Option<Arc<str>>,
}

/// The result of one rank, as it is kept for the run log after the attempt has ended.
#[derive(Clone, Copy, Debug, PartialEq, Encode, Decode)]
pub struct RankSummary {
    pub(crate) worker: WorkerNo,
    pub(crate) status: AttemptStatus,
    pub(crate) reason: Option<ExitReason>,
    pub(crate) log: Option<LogRange>,
}

impl Gang {
    pub fn first(&self) -> &Rank {
        &self.ranks[0]
    }

    /// The number of the rank that has this fence.
    pub fn index_of(&self, fence: Fence) -> usize {
        (fence.0 - self.first().fence.0) as usize
    }

    /// The ranks whose leases are live. The first of them holds the step's slot in its pool.
    pub fn unfinished(&self) -> impl Iterator<Item = &Rank> {
        self.ranks.iter().filter(|rank| rank.end.is_none())
    }

    pub fn agrees_on_checkpoint(&self) -> bool {
        let mut checkpoints = self.unfinished().map(|rank| rank.checkpoint);
        let first = checkpoints.next().flatten();
        checkpoints.all(|checkpoint| checkpoint == first)
    }

    pub fn summaries(&self) -> Vec<RankSummary> {
        self.ranks
            .iter()
            .map(|rank| rank.summary(self.has_started))
            .collect()
    }
}

impl Rank {
    pub fn outcome(&self) -> Option<&Outcome> {
        match &self.end {
            Some(RankEnd::Reported { outcome, .. }) => Some(outcome),
            _ => None,
        }
    }

    pub fn interruption(&self) -> Option<&Interruption> {
        match &self.end {
            Some(RankEnd::Interrupted(interruption)) => Some(interruption),
            _ => None,
        }
    }

    pub fn has_succeeded(&self) -> bool {
        self.outcome()
            .is_some_and(|outcome| outcome.status == TrialStatus::Succeeded)
    }

    pub fn failure(&self) -> Option<ExitReason> {
        match self.outcome()?.status {
            TrialStatus::Failed(reason) => Some(reason),
            TrialStatus::Succeeded | TrialStatus::Cancelled => None,
        }
    }

    fn summary(&self, has_started: bool) -> RankSummary {
        let status = match &self.end {
            None => AttemptStatus::Running,
            Some(RankEnd::Interrupted(_)) => AttemptStatus::Lost,
            Some(_) if self.has_succeeded() => AttemptStatus::Succeeded,
            Some(_) if self.failure().is_some() => AttemptStatus::Failed,
            Some(_) => AttemptStatus::Cancelled,
        };
        let log = match &self.end {
            Some(RankEnd::Reported { outcome, .. }) => outcome.log,
            Some(RankEnd::Withdrawn) => None,
            Some(RankEnd::Interrupted(_)) if !has_started => None,
            // The location of the output is unknown, but it can be found by its fence.
            None | Some(RankEnd::Interrupted(_)) => Some(LogRange {
                fence: self.fence,
                ..LogRange::default()
            }),
        };
        RankSummary {
            worker: self.worker,
            status,
            reason: self.failure(),
            log,
        }
    }
}

/// What an attempt with ranks is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GangPhase {
    Preparing,
    Running,
    Stopping,
}

impl Gang {
    pub fn phase(&self) -> GangPhase {
        if self.is_stopping {
            GangPhase::Stopping
        } else if self.has_started {
            GangPhase::Running
        } else {
            GangPhase::Preparing
        }
    }
}
