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
    /// The next worker to examine: any worker during a full scan, and otherwise a candidate.
    pub worker: WorkerNo,
    /// Workers left to examine in this pass.
    remaining: u32,
    pub pass: SearchPass,
}

/// What a search looks for. It visits its workers once for each of these, in this order.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SearchPass {
    /// Room for trials that start at once.
    FreeCpus,
    /// Room for leases that queue on a busy worker.
    Prefetch,
}

impl State {
    /// Starts the search of a class; None if there is no worker to examine.
    pub(super) fn open_search(&self, class_no: ClassNo) -> Option<ClassSearch> {
        let remaining = self.workers_per_pass(class_no);
        if remaining == 0 {
            return None;
        }

        let class = &self.scheduler.classes[class_no];
        let worker = if class.needs_full_scan {
            WorkerNo(class.cursor.0 % self.workers.rows.len() as u32)
        } else {
            *self.scheduler.candidates.first()?
        };
        Some(ClassSearch {
            class: class_no,
            worker,
            remaining,
            pass: SearchPass::FreeCpus,
        })
    }

    fn workers_per_pass(&self, class: ClassNo) -> u32 {
        if self.scheduler.classes[class].needs_full_scan {
            self.workers.rows.len() as u32
        } else {
            self.scheduler.candidates.len() as u32
        }
    }

    /// Ends the searches of classes that cannot start a trial. A class that waits for its pool or
    /// quota misses the workers that become free meanwhile, so its next search is a full scan.
    pub(super) fn close_searches(&mut self, open: &mut Vec<ClassSearch>) {
        let closed: Vec<ClassSearch> = open
            .extract_if(.., |search| !self.is_startable(search.class))
            .collect();
        for search in closed {
            let class = &mut self.scheduler.classes[search.class];
            class.needs_full_scan = !class.waiting.is_empty();
        }
    }

    /// Moves to the next worker; after the last one, to the second pass. False when both are done.
    pub(super) fn next_worker(&self, search: &mut ClassSearch) -> bool {
        search.remaining -= 1;
        if search.remaining == 0 {
            if search.pass == SearchPass::Prefetch {
                return false;
            }
            search.pass = SearchPass::Prefetch;
            search.remaining = self.workers_per_pass(search.class);
        }

        // The search wraps around after the last worker.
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

    /// Whether a trial of the class could start on the worker without queueing there.
    pub(super) fn can_start_now(&self, class: ClassNo, worker: WorkerNo) -> bool {
        self.capacity_at(class, worker, SearchPass::FreeCpus)
            .is_some()
    }

    /// The number of trials of the class that a worker can take; None instead of 0.
    pub(super) fn capacity_at(
        &self,
        class_no: ClassNo,
        worker: WorkerNo,
        pass: SearchPass,
    ) -> Option<u32> {
        let class = &self.scheduler.classes[class_no];
        let unclaimed = self.unclaimed_slots(class, worker);
        let worker = self.workers.get(worker);
        if !self.is_usable(worker, class)
            || !self.is_compatible(worker, class)
            || worker.is_reserved_against(class_no, class)
        {
            return None;
        }

        let leases_left = self.ruleset.worker_leases.saturating_sub(worker.leases);
        let capacity = if pass == SearchPass::Prefetch {
            let prefetched = worker.leases - worker.charged;
            class
                .prefetch_limit(worker.cpu_millis, &self.ruleset)
                .saturating_sub(prefetched)
        } else if !worker.has_prefetched() {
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
