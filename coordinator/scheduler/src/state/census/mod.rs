//! Counts of workers and waiting steps, so that monitoring and the API need not visit every row.
//!
//! The census is derived from the rows. It is not stored in snapshots, and no rule of `apply` reads
//! it. It remembers what it has counted for each row. At the end of an entry, each row that has
//! changed is taken out of the counts and counted again. So the code that changes a row does not
//! have to know which counts depend on it.

mod queues;
mod workers;

use dagmar_types::ids::WorkerNo;
pub(crate) use queues::{ClassQueue, QueueCensus};
pub(crate) use workers::WorkerCensus;
pub use workers::{ConditionChange, WorkerCondition, WorkerPosition, WorkerSums};

use super::SchedulerState;

#[derive(Debug, Default)]
pub(crate) struct Census {
    pub(crate) workers: WorkerCensus,
    pub(crate) queues: QueueCensus,
}

impl SchedulerState {
    pub(super) fn recount_worker(&mut self, worker: WorkerNo) {
        let row = self.workers.find(worker);
        let census = &mut self.census.workers;
        census.recount(worker, row, self.leader_epoch, self.last_applied);
    }

    /// Counts the runs and leases that this entry has changed. The lists of those changes have other
    /// users, which empty them afterwards.
    pub(crate) fn recount_queues(&mut self) {
        let census = &mut self.census.queues;
        self.runs.lists.changed.sort_unstable();
        self.runs.lists.changed.dedup();
        for &run_index in &self.runs.lists.changed {
            census.recount_run(run_index, self.runs.rows.get(run_index).as_deref());
        }
        census.recount_changed_queues(|run_index| self.runs.rows.get(run_index).as_deref());
        self.leases.dedup_changes();
        for &fence in &self.leases.changed {
            census.recount_lease(fence, self.leases.get(fence));
        }
    }

    /// Counts all runs and leases.
    pub(crate) fn count_queues(&self) -> QueueCensus {
        let mut census = QueueCensus::default();
        for (run_index, run) in self.runs.unarchived() {
            census.recount_run(run_index, Some(run));
            for index in 0..run.queues.len() {
                census.note_change(run_index, index);
            }
        }
        census.recount_changed_queues(|run_index| self.runs.rows.get(run_index).as_deref());
        for (fence, lease) in self.leases.iter() {
            census.recount_lease(fence, Some(lease));
        }
        census
    }
}
