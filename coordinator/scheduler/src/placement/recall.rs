//! Recalling unstarted leases when another worker could run them now, or another namespace waits.
//!
//! Short trials are prefetched: leased to a busy worker, where they queue for CPUs. A recall only
//! asks for such a lease back. The lease stays live until the worker answers, because the trial may
//! have started meanwhile.

use std::cmp::Reverse;

use dagmar_interpreter::state::class::ClassNo;
use dagmar_interpreter::state::lease::LeaseRow;
use dagmar_state_types::effect::ApplyOutput;
use dagmar_types::collections::SortedSet;
use dagmar_types::ids::{Fence, WorkerNo};
use dagmar_types::namespace::Namespace;

use super::class_index::ClassSummary;
use super::worker_index::WorkerLoad;
use crate::state::SchedulerState;
use crate::state::worker::WorkerRow;

impl SchedulerState {
    /// The leases that wait on a worker for CPUs, oldest first.
    pub(crate) fn prefetched(
        &self,
        worker: &WorkerRow,
    ) -> impl Iterator<Item = (Fence, &LeaseRow)> {
        // The linked list ends with fence 0, which no lease has.
        let lease = |fence: u64| Some((Fence(fence), self.leases.live(Fence(fence))?));
        std::iter::successors(lease(worker.first_prefetched), move |(_, row)| {
            lease(row.next)
        })
    }

    /// Whether leases of the namespace may queue on the worker.
    ///
    /// A prefetched lease takes the next free CPUs regardless of fair share, so no other namespace
    /// may be waiting for the worker. It also counts towards a CPU quota, where it would displace a
    /// trial that could run, so a namespace with such a quota never prefetches.
    pub(super) fn may_prefetch(&self, namespace: &Namespace, worker: WorkerNo) -> bool {
        self.namespaces.quota(namespace).cpu_millis.is_none()
            && self
                .prefetching_namespace(self.workers.get(worker))
                .is_none_or(|first| first == namespace)
            && !self.has_rival(namespace, worker)
    }

    /// Recalls all prefetched leases of the workers for which another namespace waits. Only the
    /// workers of `newly_blocked` classes, and those `offered` in this round, need a look.
    pub(super) fn recall_contested(
        &mut self,
        newly_blocked: &[ClassNo],
        offered: &SortedSet<WorkerNo>,
        out: &mut ApplyOutput,
    ) {
        let mut workers = offered.clone();
        for class in newly_blocked {
            let namespace = &self.placer.classes[*class].namespace;
            let need = self.need_of(*class);
            let is_wanted = |load: &WorkerLoad| {
                load.prefetchers.has_other_than(namespace) && load.total.covers(&need)
            };
            workers.extend(self.placer.workers.by_load.matching(is_wanted));
        }

        let mut fences = Vec::new();
        for worker in workers {
            if let Some(row) = self.workers.find(worker)
                && let Some(namespace) = self.prefetching_namespace(row)
                && self.has_rival(namespace, worker)
            {
                let leases = self
                    .prefetched(row)
                    .filter(|(_, lease)| lease.needs_cpus() && !lease.is_recalled);
                fences.extend(leases.map(|(fence, _)| fence));
            }
        }
        for fence in fences {
            self.recall_lease(fence, out);
        }
        self.review_changed_workers();
    }

    /// The namespace of a worker's prefetched leases. `may_prefetch` allows only one at a time.
    fn prefetching_namespace(&self, worker: &WorkerRow) -> Option<&Namespace> {
        let (_, lease) = self.prefetched(worker).next()?;
        Some(&self.placer.classes[lease.class].namespace)
    }

    /// Whether another namespace has a ready trial that could run on the worker.
    pub(super) fn has_rival(&self, namespace: &Namespace, worker: WorkerNo) -> bool {
        let Some(size) = self.placer.workers.by_size.get(worker) else {
            return false;
        };
        let rank = |class: &ClassSummary| size.may_take(&class.need).then_some(());
        let accept =
            |class: ClassNo| self.is_usable(self.workers.get(worker), &self.placer.classes[class]);
        let mut namespaces = self.placer.waiting.competing.keys();
        namespaces
            .any(|other| other != namespace && self.best_startable(other, rank, accept).is_some())
    }

    /// Recalls the latest leases that the most loaded worker has prefetched, as many as the idlest
    /// worker could run. The idle worker is not held for them: once they have been returned, they
    /// are scheduled like any other ready trial.
    pub(crate) fn rebalance(&mut self, out: &mut ApplyOutput) {
        if self.workers.len() < 2 {
            return;
        }
        let Some(from) = self.most_loaded_worker() else {
            return;
        };
        let Some(namespace) = self.prefetching_namespace(self.workers.get(from)) else {
            return;
        };
        let Some(to) = self.idlest_worker(namespace) else {
            return;
        };

        let mut free_cpu_millis = self.workers.get(to).free_cpu_millis_for(namespace);
        let now = self.log_time();
        // Start with the newest lease, which is the least likely to start before the recall
        // arrives. Prefetched leases are last in the worker's list, so stop at a charged one.
        let mut fence = Fence(self.workers.get(from).last_lease);
        while let Some(lease) = self.leases.get(fence).filter(|lease| !lease.is_charged) {
            if !lease.needs_cpus() {
                fence = Fence(lease.previous);
                continue;
            }
            let cpu_millis = self.placer.cpu_millis(lease.class);
            let class = &self.placer.classes[lease.class];
            let idle = self.workers.get(to);
            let fits = class.fits(idle) && class.fits_lifetime(idle, now);
            let is_reserved = self.reserving_gang(lease.class, to).is_some();
            if u64::from(cpu_millis) > free_cpu_millis || !fits || is_reserved {
                break;
            }

            let avoided_until =
                self.avoided_until(self.runs.get(lease.run_index), lease.node, lease.class, to);
            if let Some(until) = avoided_until.filter(|until| now < *until) {
                // The trial would only be prefetched again.
                self.placer.recheck(until);
                break;
            }

            free_cpu_millis -= u64::from(cpu_millis);
            let previous = lease.previous;
            self.recall_lease(fence, out);
            fence = Fence(previous);
        }
    }

    /// The worker with the most prefetched leases, among the workers without a pending recall.
    fn most_loaded_worker(&self) -> Option<WorkerNo> {
        let rank = |load: &WorkerLoad| (load.recallable > 0).then_some(Reverse(load.recallable));
        self.placer.workers.by_load.best(rank, |_| true)
    }

    /// The worker with the most free CPUs. Reserved, claimed and excluded workers are left out,
    /// because the recalled trials could not go there and would only be prefetched again.
    fn idlest_worker(&self, namespace: &Namespace) -> Option<WorkerNo> {
        let rank = |load: &WorkerLoad| {
            let free = load.free.cpu_millis;
            (load.is_unreserved && free > 0).then_some(Reverse(free))
        };
        let is_available = |worker| {
            let claims = &self.placer.claims;
            claims.iter().all(|claim| claim.worker != worker)
                && self
                    .exclusion(namespace, self.workers.get(worker))
                    .is_none()
        };
        self.placer.workers.by_load.best(rank, is_available)
    }
}
