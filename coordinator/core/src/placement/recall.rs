//! Recalling unstarted leases when another worker could run them now, or another namespace waits.
//!
//! Short trials are *prefetched*: leased to a busy worker, where they queue for CPUs. A recall only
//! asks for such a lease back. The lease stays live until the worker answers, because the trial may
//! have started meanwhile.

use dagmar_common::ids::{Fence, WorkerNo};
use dagmar_common::namespace::Namespace;

use super::{ClassNo, WaitingClasses};
use crate::effect::{ApplyOutput, Effect};
use crate::state::State;
use crate::state::lease::LeaseRow;
use crate::state::worker::WorkerRow;

impl State {
    /// The leases that wait on a worker for CPUs, oldest first.
    pub(crate) fn prefetched(
        &self,
        worker: &WorkerRow,
    ) -> impl Iterator<Item = (Fence, &LeaseRow)> {
        let lease = |fence: u64| Some((Fence(fence), self.leases.live(Fence(fence))?));
        std::iter::successors(lease(worker.first_prefetched), move |(_, row)| {
            lease(row.next)
        })
    }

    /// A prefetched lease gets the next free CPUs without a turn, so only a namespace without
    /// rivals for the worker may have any. Under a quota, it would take the place of a running one.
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

    /// Recalls the latest leases that the most loaded worker has prefetched, as many as the
    /// least loaded one could run. Nothing is reserved, and only one batch per worker is in flight.
    /// Reserved workers are no targets: the trials could not go there and would be prefetched
    /// again.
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

        let mut capacity = self.workers.get(to).free_cpu_millis();
        let now = self.log_time();
        // Start with the newest lease, which is the least likely to start before the recall
        // arrives.
        let mut fence = Fence(self.workers.get(from).last_lease);
        while let Some(lease) = self.leases.get(fence).filter(|lease| !lease.is_charged) {
            let cpu_millis = self.scheduler.cpu_millis(lease.class);
            let class = &self.scheduler.classes[lease.class];
            let idle = self.workers.get(to);
            let fits = class.fits(idle) && class.fits_lifetime(idle, now);
            if u64::from(cpu_millis) > capacity || !fits {
                break;
            }

            let avoided_until =
                self.avoided_until(self.runs.get(lease.slot), lease.node, lease.class, to);
            if let Some(until) = avoided_until.filter(|until| now < *until) {
                // The trial would only be prefetched again.
                self.scheduler.recheck(until);
                break;
            }

            let Some(lease) = self.leases.get_mut(fence) else {
                break;
            };
            capacity -= u64::from(cpu_millis);
            lease.is_recalled = true;
            let previous = lease.previous;
            self.workers.get_mut(from).recalled += 1;
            out.effects.push(Effect::Recall {
                worker: from,
                fence,
            });
            fence = Fence(previous);
        }
    }

    /// The worker with the most prefetched leases, among the workers without a pending recall.
    fn most_loaded_worker(&self) -> Option<WorkerNo> {
        let workers = (0..).map(WorkerNo).zip(&self.workers.rows);
        let overloaded = workers.filter(|(_, worker)| {
            worker.first_prefetched != 0
                && worker.recalled == 0
                && worker.is_ready(self.leader_epoch)
        });
        overloaded
            .max_by_key(|(no, row)| (row.leases - row.charged, std::cmp::Reverse(*no)))
            .map(|(no, _)| no)
    }

    fn idlest_worker_besides(&self, from: WorkerNo) -> Option<WorkerNo> {
        let workers = (0..).map(WorkerNo).zip(&self.workers.rows);
        let idle = workers.filter(|(no, row)| {
            let is_free = row.reserved_for.is_empty()
                && self
                    .scheduler
                    .claims
                    .iter()
                    .all(|claim| claim.worker != *no);
            *no != from
                && is_free
                && row.first_prefetched == 0
                && row.is_schedulable(self.leader_epoch)
                && row.free_cpu_millis() > 0
                && !self.has_isolated(row)
        });
        idle.max_by_key(|(no, row)| (row.free_cpu_millis(), std::cmp::Reverse(*no)))
            .map(|(no, _)| no)
    }
}
