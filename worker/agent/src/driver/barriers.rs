//! Holds back each rank of a step with `nodes` until the other ranks are ready.
//!
//! A rank that is prepared waits at the start barrier. So all ranks have restored the same
//! checkpoint before rank 0 can replace it, and none times out while another downloads its inputs.
//!
//! A successful rank 0 waits at the end barrier before its files are stored. That would discard the
//! checkpoint, which the next attempt needs if another rank fails.
//!
//! When a rank reaches a barrier, the caller sends the returned [`BarrierNotice`] to the leader,
//! which decides when the barrier opens. Each rank is a separate trial, identified by its
//! [`Fence`].

use std::io;
use std::net::SocketAddr;

use dagmar_environment::task::ranks::{HostAddress, ReservedPort};
use dagmar_files::Stages;
use dagmar_leases::AgentInput;
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::Fence;
use dagmar_types::lease::{Barrier, BarrierNotice, Outcome, StartTrial};

use crate::executor::process::TrialRunner;

#[derive(Default)]
pub(super) struct Barriers {
    /// The ranks that have reached the start barrier, until their processes start.
    starting: SortedMap<Fence, StartingRank>,
    /// The outcomes that wait at the end barrier.
    ending: SortedMap<Fence, Outcome>,
    /// For each rank of a local run, from the start barrier to its end: the fence of its rank 0.
    local_attempts: SortedMap<Fence, Fence>,
}

struct StartingRank {
    /// Only rank 0 has a port.
    port: Option<ReservedPort>,
    /// The address of rank 0, which is known once the leader has opened the barrier.
    address: Option<SocketAddr>,
    /// In a local run, the fence of rank 0 until its process has started. That rank waits for the
    /// pool, the CPUs and the GPUs on behalf of all.
    awaited_rank_zero: Option<Fence>,
    lacks_gpus: bool,
}

impl Barriers {
    /// Takes note of a prepared trial. Returns the notice for the leader if it is a new rank.
    pub fn arrive(
        &mut self,
        start: &StartTrial,
        host: &HostAddress,
        stages: &Stages,
    ) -> io::Result<Option<BarrierNotice>> {
        let Some(rank) = start.rank else {
            return Ok(None);
        };
        if self.starting.contains_key(&start.fence) {
            return Ok(None);
        }

        let is_first = rank.index == 0;
        let port = is_first.then(|| host.reserve_port()).transpose()?;
        let notice = BarrierNotice {
            fence: start.fence,
            barrier: Barrier::Start,
            address: port.as_ref().map(|port| port.address),
            checkpoint: stages.restored_checkpoint(start.fence),
        };
        let starting = StartingRank {
            port,
            address: None,
            awaited_rank_zero: (rank.is_local && !is_first).then(|| start.first_fence()),
            lacks_gpus: false,
        };
        self.starting.insert(start.fence, starting);
        if rank.is_local {
            self.local_attempts.insert(start.fence, start.first_fence());
        }
        Ok(Some(notice))
    }

    pub fn open_start(&mut self, notice: BarrierNotice) {
        if let Some(starting) = self.starting.get_mut(&notice.fence) {
            starting.address = notice.address;
        }
    }

    /// Gives GPUs to all ranks of a local attempt, or to none. Otherwise two runs on this machine
    /// could each hold some of the GPUs, and wait for the rest forever.
    pub fn allocate_local_gpus(&mut self, prepared: &[StartTrial], runner: &TrialRunner) {
        for first in prepared {
            if first.local_rank().is_some_and(|rank| rank.index == 0)
                && let Some(starting) = self.starting.get_mut(&first.fence)
                && starting.address.is_some()
            {
                let ranks = prepared
                    .iter()
                    .filter(|start| start.first_fence() == first.fence);
                let blocked = ranks
                    .clone()
                    .position(|start| runner.must_await_gpus(start));
                for start in ranks.take(blocked.unwrap_or(0)) {
                    runner.release_gpus(start.fence);
                }
                starting.lacks_gpus = blocked.is_some();
            }
        }
    }

    pub fn must_wait(&self, start: &StartTrial) -> bool {
        self.starting.get(&start.fence).is_some_and(|starting| {
            starting.address.is_none()
                || starting.awaited_rank_zero.is_some()
                || starting.lacks_gpus
        })
    }

    /// Gives a trial that is about to start the address of rank 0, and frees that port for it.
    pub fn depart(&mut self, start: &mut StartTrial) {
        if let Some(rank) = &mut start.rank
            && let Some(starting) = self.starting.remove(&start.fence)
        {
            rank.address = starting.address;
            drop(starting.port);
        }
    }

    /// Holds the outcome of a successful rank 0, and returns the notice for the leader.
    pub fn hold_outcome(&mut self, outcome: Outcome) -> BarrierNotice {
        let fence = outcome.fence;
        self.ending.insert(fence, outcome);
        BarrierNotice {
            fence,
            barrier: Barrier::End,
            address: None,
            checkpoint: None,
        }
    }

    pub fn take_outcome(&mut self, fence: Fence) -> Option<Outcome> {
        self.ending.remove(&fence)
    }

    pub fn take_all_outcomes(&mut self) -> Vec<Outcome> {
        std::mem::take(&mut self.ending).into_values().collect()
    }

    /// Updates the waiting ranks when a process starts or ends. When the last rank of a local
    /// attempt ends, this releases the lock that rank 0 has taken for all of them.
    pub fn observe(&mut self, input: &AgentInput, runner: &TrialRunner) {
        if let AgentInput::ProcessStarted { fence, .. } = input {
            for starting in self.starting.values_mut() {
                starting.awaited_rank_zero.take_if(|first| *first == *fence);
            }
        }
        if let Some(fence) = input.ended_trial() {
            self.starting.remove(&fence);
            if let Some(first) = self.local_attempts.remove(&fence)
                && !self.local_attempts.values().any(|other| *other == first)
            {
                runner.release_kept_lock(first);
            }
        }
    }
}
