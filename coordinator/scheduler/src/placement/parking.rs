//! Sets aside (parks) the ready steps that no worker could run even when idle.
//!
//! Their class is left out of scheduling until a suitable worker joins or changes, so it does not
//! slow down the other steps.
//!
//! When the last suitable worker of a class leaves, the class is not parked at once, but when a
//! search next comes across it.

use dagmar_interpreter::state::class::ClassNo;
use dagmar_types::ids::WorkerNo;

use super::class::WaitStatus;
use crate::state::SchedulerState;

impl SchedulerState {
    /// Parks a class that has no usable worker. Returns the cost of finding that out, as a number
    /// of examined pairs of class and worker, which is at least one.
    pub(super) fn park(&mut self, class: ClassNo) -> usize {
        self.set_wait_status(class, WaitStatus::Parked);
        let need = self.need_of(class);
        let false_matches = self
            .placer
            .workers
            .by_size
            .matching(|size| size.may_take(&need));
        1 + false_matches.len()
    }

    /// Lets the parked classes that could run on this worker compete again.
    pub(super) fn unpark_for(&mut self, worker: WorkerNo) {
        let Some(size) = self.placer.workers.by_size.get(worker) else {
            return;
        };
        let now = self.log_time();
        let parked = &self.placer.waiting.parked;
        for class in parked.matching(|class| size.may_take(&class.need.starting_at(now))) {
            if self.is_usable(self.workers.get(worker), &self.placer.classes[class]) {
                self.set_wait_status(class, WaitStatus::Unsearched);
            }
        }
    }

    /// Repeats a search among the competing classes until it finds one that has a usable worker,
    /// and parks those that it finds before. If they are too many, the next entry continues.
    pub(super) fn find_with_worker(
        &mut self,
        search: impl Fn(&SchedulerState) -> Option<ClassNo>,
    ) -> Option<ClassNo> {
        let mut examined_pairs = 0;
        while examined_pairs < self.ruleset.schedule_pairs as usize {
            let class = search(self)?;
            if self.has_usable_worker(class) {
                return Some(class);
            }
            examined_pairs += self.park(class);
        }
        self.placer.is_unfinished = true;
        None
    }
}
