//! Affinity for resident processes: a step with `reuse` returns to a worker that has run its
//! function, because that worker has already loaded what the function needs.
//!
//! This only chooses among workers with capacity; no step waits for a process.

use dagmar_interpreter::state::class::ClassNo;
use dagmar_types::ids::WorkerNo;

use super::class::ReadyTrial;
use crate::state::SchedulerState;

impl SchedulerState {
    /// Among the workers with capacity that the trial does not avoid, chooses the one that has run
    /// its function last.
    pub(super) fn best_by_resident(&self, trial: ReadyTrial, class: ClassNo) -> Option<WorkerNo> {
        let run = self.runs.get(trial.run_index);
        let task = run.graph.graph.task(run.task_of(trial.row)?);
        let workers = run.resident_workers.get(task.resident_function()?)?;
        workers.iter().copied().find(|worker| {
            self.can_start_now(class, *worker)
                && self.avoided_until(run, trial.row, class, *worker).is_none()
        })
    }
}
