//! The messages for a step with `nodes`, which runs one process on each of several workers.
//!
//! Each rank has a lease of its own. The workers synchronize at two barriers, which the coordinator
//! opens (lease rule L29).

use std::net::SocketAddr;

use bincode::{Decode, Encode};

use super::StartTrial;
use crate::ids::{Digest, Fence};

/// The place of a trial among the ranks of its attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TrialRank {
    pub index: u32,
    pub count: u32,
    /// All ranks are on this worker, because it is the only one of a local run.
    pub is_local: bool,
    /// Where rank 0 listens. The worker fills this in when the trial passes [`Barrier::Start`].
    pub address: Option<SocketAddr>,
}

/// A point in the life of a rank that its worker reports to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum Barrier {
    /// No process starts until every rank has its inputs and the checkpoint. A trial without ranks
    /// waits here for the rate of its pool, if it has a [`StartTrial::start_spacing`].
    Start,
    /// Rank 0 has succeeded, but keeps its checkpoint until all other ranks have succeeded too.
    End,
    /// The worker has stopped the rank because it is leaving its host. This needs no answer: the
    /// return of the lease follows, and does not count as a crash.
    Eviction,
}

/// From a worker, this says that a rank waits at a barrier. From the leader, it lets the rank pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct BarrierNotice {
    pub fence: Fence,
    pub barrier: Barrier,
    /// Where rank 0 listens. Its worker chooses the address, and the leader repeats it to all ranks.
    pub address: Option<SocketAddr>,
    /// From a worker at [`Barrier::Start`]: the checkpoint that the rank has restored.
    pub checkpoint: Option<Digest>,
}

impl StartTrial {
    /// Whether the step's result and checkpoint come from this trial. Among ranks, that is rank 0.
    pub fn gives_result(&self) -> bool {
        self.rank.is_none_or(|rank| rank.index == 0)
    }

    /// The trial's rank, if it shares its worker with the other ranks.
    pub fn local_rank(&self) -> Option<TrialRank> {
        self.rank.filter(|rank| rank.is_local)
    }

    /// The fence of rank 0, which identifies the attempt. The ranks have consecutive fences.
    pub fn first_fence(&self) -> Fence {
        let index = self.rank.map_or(0, |rank| rank.index);
        Fence(self.fence.0.saturating_sub(index.into()))
    }
}
