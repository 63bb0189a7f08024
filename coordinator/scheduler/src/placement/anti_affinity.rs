//! Worker selection for retries, which prefer workers on which the step has not failed.
//!
//! A retried trial avoids the workers of its failures while a better worker exists. Until a
//! deadline it does so even if the better one is busy.

use dagmar_interpreter::state::class::ClassNo;
use dagmar_interpreter::state::run::RunRow;
use dagmar_types::ids::WorkerNo;
use dagmar_types::time::LogTime;

use super::class::ReadyTrial;
use crate::state::SchedulerState;

/// The number of waiting trials examined per worker; if all of them avoid it, it stays idle.
/// Changing this needs a new rule level.
const LOOKAHEAD: usize = 256;

/// A worker with free capacity that the waiting trials of a class avoid.
#[derive(Clone, Copy, Debug)]
pub(super) struct AvoidedWorker {
    class: ClassNo,
    worker: WorkerNo,
    until: LogTime,
}

impl SchedulerState {
    /// The first waiting trial of the class that accepts the worker. If all trials avoid the
    /// worker, the error has the earliest time at which one of them stops waiting for another.
    pub(super) fn next_trial(
        &self,
        class: ClassNo,
        worker: WorkerNo,
    ) -> Result<ReadyTrial, AvoidedWorker> {
        let trials = self.placer.classes[class]
            .waiting
            .iter()
            .flat_map(|waiting| {
                let queue = self.placer.classes[class].queue_in(waiting.run_index);
                let rows = self.runs.get(waiting.run_index).ready_rows(queue);
                rows.map(|row| ReadyTrial {
                    run_index: waiting.run_index,
                    row,
                })
            });

        let mut until = LogTime(u64::MAX);
        for trial in trials.take(LOOKAHEAD) {
            match self.avoided_until(self.runs.get(trial.run_index), trial.row, class, worker) {
                Some(deadline) => until = until.min(deadline),
                None => return Ok(trial),
            }
        }

        Err(AvoidedWorker {
            class,
            worker,
            until,
        })
    }

    /// None if the trial at `row` accepts this worker. Otherwise there is a better worker, on which
    /// the step has not failed or failed longer ago, and the result is the trial's deadline.
    ///
    /// Before the deadline, the trial waits even for a better worker that is busy. Afterwards, a
    /// better worker counts only if it has capacity, so the result may lie in the past.
    pub(crate) fn avoided_until(
        &self,
        run: &RunRow,
        row: u32,
        class: ClassNo,
        worker: WorkerNo,
    ) -> Option<LogTime> {
        let avoidance = run.avoidances.get(&row)?;
        // A step with `nodes` may need every worker, so it only prefers the better ones.
        if self.placer.classes[class].is_gang() {
            return None;
        }
        let index = avoidance
            .workers
            .iter()
            .position(|failed| *failed == worker)?;
        // The list is in order of failure, so this excludes `worker` and the later failures.
        let is_better = |other: WorkerNo| !avoidance.workers[index..].contains(&other);
        let has_better = if self.log_time() < avoidance.until {
            self.any_usable_worker(class, is_better)
        } else {
            self.any_free_worker(class, |other| {
                is_better(other) && self.can_start_now(class, other)
            })
        };
        has_better.then_some(avoidance.until)
    }

    /// Keeps avoided workers as candidates for the next entry: other trials may arrive, and the
    /// better worker may leave.
    pub(super) fn requeue_avoided(&mut self, avoided: &[AvoidedWorker]) {
        // No part of a round requests a recheck before this, so only the last round's is dropped.
        self.placer.recheck_at = None;
        for AvoidedWorker {
            class,
            worker,
            until,
        } in avoided
        {
            if !self.placer.classes[*class].waiting.is_empty() {
                self.placer.candidates.insert(*worker);
                self.placer.recheck(*until);
            }
        }
    }
}
