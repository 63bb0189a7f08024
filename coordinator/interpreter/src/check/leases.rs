//! The invariants of leases, and of the running attempts of steps with `nodes`.
//!
//! The leases of a gang's ranks have consecutive fences, a rank that does not succeed stops the
//! others, and on a cluster no two ranks share a worker.

use dagmar_run_log::NodeStatus;
use dagmar_state_types::holds;
use dagmar_types::collections::SortedSet;
use dagmar_types::ids::Fence;

use crate::state::lease::{Leases, NO_FENCE, RECORDED_OUTCOMES_MAX};
use crate::state::run::RunRow;

impl Leases {
    /// Checks the fences of the leases, and the ring buffer of outcomes that detects duplicates.
    pub fn check_fences(&self) -> Result<(), String> {
        for (fence, _) in self.iter() {
            holds!(
                fence.0 <= self.last_fence,
                "fence {fence} was never granted"
            );
        }
        holds!(
            self.recorded.len() as u64 <= RECORDED_OUTCOMES_MAX,
            "too many outcomes"
        );
        for (row, recorded) in (0..).zip(self.recorded.iter()) {
            if recorded.fence == NO_FENCE {
                continue;
            }
            let fence = Fence(recorded.fence);
            holds!(
                fence.0 <= self.last_fence,
                "fence {fence} was never granted"
            );
            holds!(
                fence.0 % RECORDED_OUTCOMES_MAX == row,
                "fence {fence} is in row {row}"
            );
            holds!(
                self.get(fence).is_none(),
                "fence {fence} is recorded and still open"
            );
        }
        Ok(())
    }
}

impl RunRow {
    pub fn check_gangs(&self, leases: &Leases, is_local: bool) -> Result<(), String> {
        for (row, gang) in &self.gangs {
            let node = self.nodes.get(*row);
            holds!(
                node.status == NodeStatus::Leased && gang.unfinished().next().is_some(),
                "{gang:?} has outlived its attempt"
            );
            for (fence, rank) in (node.fence..).zip(&gang.ranks) {
                let has_lease = leases.get(rank.fence).is_some_and(|lease| {
                    lease.node == *row
                        && lease.worker == rank.worker
                        && lease.is_live == rank.end.is_none()
                });
                holds!(
                    rank.fence.0 == fence && has_lease,
                    "{rank:?} differs from its lease"
                );
                holds!(
                    rank.end.is_none() || rank.has_succeeded() || gang.is_stopping,
                    "the peers of {rank:?} were not stopped"
                );
            }

            let workers: SortedSet<_> = gang.ranks.iter().map(|rank| rank.worker).collect();
            holds!(
                is_local || workers.len() == gang.ranks.len(),
                "ranks share a worker in {gang:?}"
            );
        }
        Ok(())
    }
}
