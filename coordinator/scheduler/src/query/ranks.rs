//! Describes the processes of a step with `nodes` to workers and to users.
//!
//! This module builds the start message of a rank, its record in the run log, and the list of ranks
//! that a gang waits for.

use std::sync::Arc;

use dagmar_interpreter::state::gang::{Gang, GangPhase, Rank};
use dagmar_types::graph::Function;
use dagmar_types::lease::{Barrier, Reuse, StartTrial, TrialRank};

use crate::state::SchedulerState;

/// A rank that has yet to finish the current [`GangPhase`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AwaitedRank {
    pub index: usize,
    pub worker: Arc<str>,
    pub is_disconnected: bool,
}

impl SchedulerState {
    /// Turns the message that would start an ordinary trial into that for one rank.
    pub(super) fn adapt_to_rank(&self, start: &mut StartTrial, gang: &Gang) {
        let index = gang.index_of(start.fence);
        let count = gang.ranks.len() as u32;
        start.rank = Some(TrialRank {
            index: index as u32,
            count,
            is_local: self.is_local(),
            address: None,
        });
        // The others would wait in vain for a rank that takes a stored result.
        start.reuse = Reuse::Nothing;
        // What one rank yields does not count until all have succeeded.
        start.added_work = None;

        let task = Arc::make_mut(&mut start.task);
        if self.is_local() {
            let share = self.workers.get(gang.ranks[index].worker).cpu_millis / count;
            task.resources.cpu_millis = task.resources.cpu_millis.min(share.max(1));
        }
        if index == 0 {
            return;
        }

        // Rank 0 alone gives the result, and takes the lock of the pool in a local run.
        // `catalog.put` stays, so that all ranks lock the same paths. Otherwise two local runs could
        // each hold, through one rank, what a rank of the other one waits for.
        task.returns.clear();
        task.trace = false;
        task.pool = None;
        task.mutex = None;
        // A reproduction takes the recorded result of this step, which needs no process.
        if task.replay.take().is_some() {
            task.function = Function::Noop;
        }
    }

    pub(super) fn awaited_ranks(&self, gang: &Gang) -> Vec<AwaitedRank> {
        let is_awaited = |rank: &&Rank| match gang.phase() {
            GangPhase::Preparing => rank.barrier.is_none(),
            // At the end barrier, rank 0 waits for the others before it stores its files.
            GangPhase::Running => {
                rank.barrier != Some(Barrier::End) || gang.unfinished().count() == 1
            }
            GangPhase::Stopping => true,
        };
        let describe = |rank: &Rank| {
            let worker = self.workers.get(rank.worker);
            AwaitedRank {
                index: gang.index_of(rank.fence),
                worker: worker.name.clone(),
                is_disconnected: worker.suspended_since(self.leader_epoch).is_some(),
            }
        };
        gang.unfinished().filter(is_awaited).map(describe).collect()
    }
}
