//! Recalling unstarted leases when another worker could run them now, or another namespace waits.
//!
//! Short trials are *prefetched*: leased to a busy worker, where they queue for CPUs. A recall only
//! asks for such a lease back. The lease stays live until the worker answers, because the trial may
//! have started meanwhile.

use dagmar_common::ids::{Fence, WorkerNo};
use dagmar_common::namespace::Namespace;

use super::{ClassNo, WaitingClasses};
use crate::effect::ApplyOutput;
use crate::state::State;
use crate::state::lease::LeaseRow;
use crate::state::worker::WorkerRow;

impl State {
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

    /// Whether leases of the class may queue on the worker.
    ///
    /// A prefetched lease takes the next free CPUs regardless of fair share, so no other namespace
    /// may be waiting for the worker. It also counts towards a CPU quota, where it would displace a
    /// trial that could run, so a namespace with such a quota never prefetches.
    pub(super) fn may_prefetch(
        &self,
        class: ClassNo,
        worker: WorkerNo,
        waiting: &WaitingClasses,
    ) -> bool {
        let namespace = &self.scheduler.classes[class].namespace;
        let worker = self.workers.get(worker);
        self.namespaces.quota(namespace).cpu_millis.is_none()
            && self
                .prefetching_namespace(worker)
                .is_none_or(|first| first == namespace)
            && !self.has_rival(namespace, worker, waiting)
    }

    /// Recalls all prefetched leases of the workers for which another namespace waits.
    pub(super) fn recall_contested(&mut self, waiting: &WaitingClasses, out: &mut ApplyOutput) {
        let contested = self.workers.rows.iter().filter(|worker| {
            self.prefetching_namespace(worker)
                .is_some_and(|namespace| self.has_rival(namespace, worker, waiting))
        });
        let leases = contested.flat_map(|worker| self.prefetched(worker));
        let fences = leases
            .filter(|(_, lease)| !lease.is_recalled)
            .map(|(fence, _)| fence);
        for fence in fences.collect::<Vec<_>>() {
            self.recall_lease(fence, out);
        }
    }

    /// The namespace of a worker's prefetched leases. `may_prefetch` allows only one at a time.
    fn prefetching_namespace(&self, worker: &WorkerRow) -> Option<&Namespace> {
        let (_, lease) = self.prefetched(worker).next()?;
        Some(&self.scheduler.classes[lease.class].namespace)
    }

    /// Whether another namespace has a ready trial that could run on the worker.
    fn has_rival(
        &self,
        namespace: &Namespace,
        worker: &WorkerRow,
        waiting: &WaitingClasses,
    ) -> bool {
        let others = waiting.iter().filter(|(other, _)| *other != namespace);
        let mut classes = others.flat_map(|(_, classes)| self.startable(classes));
        classes.any(|class| self.is_usable(worker, &self.scheduler.classes[class]))
    }

    /// Recalls the latest leases that the most loaded worker has prefetched, as many as the idlest
    /// worker could run. The idle worker is not held for them: once they have been returned, they
    /// are scheduled like any other ready trial.
    pub(crate) fn rebalance(&mut self, out: &mut ApplyOutput) {
        if self.workers.rows.len() < 2 {
            return;
        }
        let Some(from) = self.most_loaded_worker() else {
            return;
        };
        let Some(to) = self.idlest_worker_besides(from) else {
            return;
        };

        let mut free_cpu_millis = self.workers.get(to).free_cpu_millis();
        let now = self.log_time();
        // Start with the newest lease, which is the least likely to start before the recall
        // arrives. Prefetched leases are last in the worker's list, so stop at a charged one.
        let mut fence = Fence(self.workers.get(from).last_lease);
        while let Some(lease) = self.leases.get(fence).filter(|lease| !lease.is_charged) {
            let cpu_millis = self.scheduler.cpu_millis(lease.class);
            let class = &self.scheduler.classes[lease.class];
            let idle = self.workers.get(to);
            let fits = class.fits(idle) && class.fits_lifetime(idle, now);
            if u64::from(cpu_millis) > free_cpu_millis || !fits {
                break;
            }

            let avoided_until =
                self.avoided_until(self.runs.get(lease.slot), lease.node, lease.class, to);
            if let Some(until) = avoided_until.filter(|until| now < *until) {
                // The trial would only be prefetched again.
                self.scheduler.recheck(until);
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
        let workers = (0..).map(WorkerNo).zip(&self.workers.rows);
        let overloaded = workers.filter(|(_, worker)| {
            worker.has_prefetched() && worker.recalled == 0 && worker.is_ready(self.leader_epoch)
        });
        overloaded
            .max_by_key(|(no, row)| (row.leases - row.charged, std::cmp::Reverse(*no)))
            .map(|(no, _)| no)
    }

    /// The worker with the most free CPUs. Reserved and claimed workers are left out, because the
    /// recalled trials could not go there and would only be prefetched again.
    fn idlest_worker_besides(&self, from: WorkerNo) -> Option<WorkerNo> {
        let workers = (0..).map(WorkerNo).zip(&self.workers.rows);
        let idle = workers.filter(|(no, row)| {
            let is_open_to_all = row.reserved_for.is_empty()
                && self
                    .scheduler
                    .claims
                    .iter()
                    .all(|claim| claim.worker != *no);
            *no != from
                && is_open_to_all
                && !row.has_prefetched()
                && row.is_schedulable(self.leader_epoch)
                && row.free_cpu_millis() > 0
                && !self.has_isolated(row)
        });
        idle.max_by_key(|(no, row)| (row.free_cpu_millis(), std::cmp::Reverse(*no)))
            .map(|(no, _)| no)
    }
}
