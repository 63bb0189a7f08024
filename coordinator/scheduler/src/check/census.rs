//! Checks the incrementally updated counts of workers and waiting trials against a full recount.

use dagmar_state_types::holds;

use crate::state::SchedulerState;
use crate::state::census::WorkerCensus;

impl SchedulerState {
    pub(super) fn check_census(&self) -> Result<(), String> {
        let mut workers = WorkerCensus::default();
        for (number, row) in self.workers.iter() {
            workers.recount(number, Some(row), self.leader_epoch, self.last_applied);
        }
        let counted = &self.census.workers;
        let is_current = counted.groups == workers.groups
            && counted.by_condition == workers.by_condition
            && counted.changes.len() == workers.changes.len();
        holds!(is_current, "the census of workers differs from their rows");

        // Restoring a backup changes runs outside of an entry. The next entry counts them.
        if self.runs.lists.changed.is_empty() {
            holds!(
                self.census.queues == self.count_queues(),
                "the census of waiting trials differs from the runs and leases"
            );
        }
        Ok(())
    }
}
