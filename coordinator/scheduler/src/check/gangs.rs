//! The invariants of the running attempts of steps with `nodes`.
//!
//! The leases of a gang's ranks have consecutive fences, a rank that does not succeed stops the
//! others, and on a cluster no two ranks share a worker.

use dagmar_interpreter::state::run::RunRow;
use dagmar_run_log::NodeStatus;
use dagmar_state_types::holds;
use dagmar_types::collections::SortedSet;

use crate::state::SchedulerState;

impl SchedulerState {
    pub(super) fn check_gangs(&self, run: &RunRow) -> Result<(), String> {
        for (row, gang) in &run.gangs {
            let node = run.nodes.get(*row);
            holds!(
                node.status == NodeStatus::Leased && gang.unfinished().next().is_some(),
                "{gang:?} has outlived its attempt"
            );
            for (fence, rank) in (node.fence..).zip(&gang.ranks) {
                let has_lease = self.leases.get(rank.fence).is_some_and(|lease| {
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
                self.is_local() || workers.len() == gang.ranks.len(),
                "ranks share a worker in {gang:?}"
            );
        }
        Ok(())
    }
}
