//! Accounts for the resources of a lease on its worker, in its pool and in its namespace's quota.
//!
//! Most leases occupy all that their task requests. There are two exceptions: a step that waits for
//! other steps has released its CPUs (see `waiting_steps`), and the leases that run in one process
//! occupy its resources only once (see `shared_processes`).

use dagmar_interpreter::state::lease::LeaseRow;
use dagmar_types::ids::Fence;

use super::quota::Allocation;
use super::remove_from_group;
use super::waiting_steps::WaitChange;
use crate::state::SchedulerState;

impl SchedulerState {
    /// Takes the resources for a lease that has been granted or reacquired. With `is_charged`, it
    /// gets its CPUs now. Otherwise it queues for them on its worker.
    pub(crate) fn occupy(&mut self, fence: Fence, is_charged: bool) {
        let Some(lease) = self.leases.get(fence).cloned() else {
            return;
        };
        let added = self.allocation_beside_others(&lease);
        self.placer.add_lease(lease.class, fence, added);

        let class = &self.placer.classes[lease.class];
        let worker = self.workers.get_mut(lease.worker);
        worker.link(&mut self.leases, fence, class, is_charged);
        self.workers.leases += 1;

        self.index_process_of(&lease);
        if let Some(prefetched) = self.prefetched_by_process_of(&lease) {
            let of_class = self.placer.awaiting_process.entry(lease.class);
            of_class.or_default().insert(prefetched);
        }
        if lease.is_waiting {
            self.count_waiting(fence, &lease, WaitChange::Began);
        }
    }

    /// Gives back all that a live lease occupies. Its row must still be in the table.
    pub(crate) fn release_lease(&mut self, fence: Fence, lease: &LeaseRow) {
        if let Some(prefetched) = self.prefetched_by_process_of(lease) {
            remove_from_group(&mut self.placer.awaiting_process, &lease.class, &prefetched);
        }
        let worker = self.workers.get_mut(lease.worker);
        worker.unlink(&mut self.leases, fence, &self.placer.classes);
        self.workers.leases -= 1;
        self.placer.candidates.insert(lease.worker);

        let freed = self.allocation_beside_others(lease);
        self.placer.remove_lease(lease.class, fence, freed);

        self.index_process_of(lease);
        if lease.is_waiting {
            self.count_waiting(fence, lease, WaitChange::Ended);
        }
    }

    /// Returns the resources that this lease needs on top of the worker's other leases. The lease
    /// itself must not be linked into the worker's list, or its own process would count as running.
    fn allocation_beside_others(&self, lease: &LeaseRow) -> Allocation {
        if self.process_of(lease).is_some() {
            return Allocation::default();
        }
        let requested = self.placer.classes[lease.class].allocation();
        if lease.is_waiting {
            requested.without_cpus()
        } else {
            requested
        }
    }
}
