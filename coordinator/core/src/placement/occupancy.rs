//! Books what a lease occupies on its worker, in its pool and in the account of its namespace.
//!
//! Most leases occupy all that their task requests. There are two exceptions: a step that waits for
//! other steps has released its CPUs (see `waiting_steps`), and the leases that run in one process
//! occupy its resources only once (see `shared_processes`).

use dagmar_common::ids::Fence;

use super::quota::Allocation;
use crate::state::State;
use crate::state::lease::LeaseRow;

impl State {
    /// Books a lease that has been granted or reacquired. Unless it `is_charged`, it queues on its
    /// worker for CPUs.
    pub(crate) fn occupy(&mut self, fence: Fence, is_charged: bool) {
        let Some(lease) = self.leases.get(fence).cloned() else {
            return;
        };
        let added = self.allocation_beside_others(&lease);
        self.scheduler.add_lease(lease.class, fence, added);

        let class = &self.scheduler.classes[lease.class];
        let worker = self.workers.get_mut(lease.worker);
        worker.link(&mut self.leases, fence, class, is_charged);
        self.workers.leases += 1;

        self.index_process_of(&lease);
        if lease.is_waiting {
            self.count_waiting(fence, &lease, true);
        }
    }

    /// Gives back all that a live lease occupies. Its row must still be in the table.
    pub(crate) fn release_lease(&mut self, fence: Fence, lease: &LeaseRow) {
        let worker = self.workers.get_mut(lease.worker);
        worker.unlink(&mut self.leases, fence, &self.scheduler.classes);
        self.workers.leases -= 1;
        self.scheduler.candidates.insert(lease.worker);

        let freed = self.allocation_beside_others(lease);
        self.scheduler.remove_lease(lease.class, fence, freed);

        self.index_process_of(lease);
        if lease.is_waiting {
            self.count_waiting(fence, lease, false);
        }
    }

    /// What a lease that is not in its worker's list needs in addition to those that are.
    fn allocation_beside_others(&self, lease: &LeaseRow) -> Allocation {
        if self.process_of(lease).is_some() {
            return Allocation::default();
        }
        let requested = self.scheduler.classes[lease.class].allocation();
        if lease.is_waiting {
            requested.without_cpus()
        } else {
            requested
        }
    }
}
