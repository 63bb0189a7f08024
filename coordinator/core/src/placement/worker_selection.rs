//! Which worker gets a trial.
//!
//! A class searches the workers in order, first for free CPUs and then for room to prefetch. The
//! first worker with capacity gets the trial, unless another one has its resident process or its
//! input files.
//!
//! A class is a set of trials with equal requirements. Usually it examines only the *candidates*:
//! the workers that may have gained capacity since the last search.

use dagmar_common::ids::{Fence, WorkerNo};

use super::anti_affinity::ReadyTrial;
use super::{ClassNo, SchedulingClass};
use crate::state::State;
use crate::state::worker::WorkerRow;

/// A class that may still place trials in this entry.
#[derive(Clone)]
pub(super) struct ClassSearch {
    pub class: ClassNo,
    /// The next worker to examine: among all workers if the class is new, else among candidates.
    pub worker: WorkerNo,
    /// Workers left to examine in this pass.
    remaining: u32,
    /// The second pass, which grants prefetched leases.
    pub is_prefetch: bool,
}

impl State {
    /// None if the class has examined all workers since they last gained capacity.
    pub(super) fn open_search(&self, number: ClassNo) -> Option<ClassSearch> {
        let workers = self.workers.rows.len() as u32;
        let candidates = &self.scheduler.candidates;
        let class = &self.scheduler.classes[number];
        let (worker, remaining) = if class.needs_full_scan {
            (WorkerNo(class.cursor.0.checked_rem(workers)?), workers)
        } else {
            (*candidates.first()?, candidates.len() as u32)
        };

        Some(ClassSearch {
            class: number,
            worker,
            remaining,
            is_prefetch: false,
        })
    }

    /// Ends the searches of classes that cannot start a trial. A class that waits for its pool or
    /// quota misses the workers that become free meanwhile, so its next search is a full scan.
    pub(super) fn close_searches(&mut self, open: &mut Vec<ClassSearch>) {
        open.retain(|search| {
            let is_startable = self.is_startable(search.class);
            let class = &mut self.scheduler.classes[search.class];
            if !is_startable {
                class.needs_full_scan = !class.waiting.is_empty();
            }
            is_startable
        });
    }

    /// Moves to the next worker; after the last one, to the second pass. False when both are done.
    pub(super) fn next_worker(&self, search: &mut ClassSearch) -> bool {
        search.remaining -= 1;
        if search.remaining == 0 {
            if search.is_prefetch {
                return false;
            }
            search.is_prefetch = true;
            search.remaining = if self.scheduler.classes[search.class].needs_full_scan {
                self.workers.rows.len() as u32
            } else {
                self.scheduler.candidates.len() as u32
            };
        }

        search.worker = if self.scheduler.classes[search.class].needs_full_scan {
            WorkerNo((search.worker.0 + 1) % self.workers.rows.len() as u32)
        } else {
            let candidates = &self.scheduler.candidates;
            let next = candidates
                .range(WorkerNo(search.worker.0 + 1)..)
                .next()
                .or(candidates.first());
            next.copied().unwrap_or(search.worker)
        };
        true
    }

    /// A worker with capacity that has the trial's resident process or, failing that, its inputs.
    pub(super) fn preferred_worker(
        &mut self,
        trial: ReadyTrial,
        class: ClassNo,
    ) -> Option<WorkerNo> {
        self.best_by_resident(trial, class)
            .or_else(|| self.best_by_locality(trial, class))
    }

    /// Whether the worker takes trials of the class once it has capacity.
    pub(crate) fn is_usable(&self, worker: &WorkerRow, class: &SchedulingClass) -> bool {
        worker.is_schedulable(self.leader_epoch)
            && class.fits(worker)
            && class.fits_lifetime(worker, self.log_time())
    }

    /// The number of trials of the class that a worker can take; None instead of 0.
    pub(super) fn capacity_at(
        &self,
        number: ClassNo,
        worker: WorkerNo,
        is_prefetch: bool,
    ) -> Option<u32> {
        let class = &self.scheduler.classes[number];
        let unclaimed = self.unclaimed_slots(class, worker);
        let worker = self.workers.get(worker);
        if !self.is_usable(worker, class)
            || !self.is_compatible(worker, class)
            || worker.is_reserved_against(number, class)
        {
            return None;
        }

        let leases_left = self.ruleset.worker_leases.saturating_sub(worker.leases);
        let capacity = if is_prefetch {
            let prefetched = worker.leases - worker.charged;
            class
                .prefetch_limit(worker.cpu_millis, &self.ruleset)
                .saturating_sub(prefetched)
        } else if worker.first_prefetched == 0 {
            u32::try_from(class.free_slots(worker).min(unclaimed)).unwrap_or(u32::MAX)
        } else {
            // Leases prefetched earlier get free CPUs first.
            0
        };

        let class_limit = if class.is_isolated { 1 } else { u32::MAX };
        let allowed = capacity.min(leases_left).min(class_limit);
        (allowed > 0).then_some(allowed)
    }

    /// An isolated trial shares its worker with no other lease.
    pub(crate) fn is_compatible(&self, worker: &WorkerRow, class: &SchedulingClass) -> bool {
        worker.leases == 0 || (!class.is_isolated && !self.has_isolated(worker))
    }

    pub(super) fn has_isolated(&self, worker: &WorkerRow) -> bool {
        // An isolated trial is its worker's only lease, so checking the first is enough.
        let held = self.leases.live(Fence(worker.first_lease));
        held.is_some_and(|lease| self.scheduler.classes[lease.class].is_isolated)
    }
}
