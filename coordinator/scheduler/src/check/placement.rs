//! The invariants of the scheduler. They are checked by scanning all classes and all workers, which
//! the scheduler itself never does.

use dagmar_interpreter::state::class::ClassNo;
use dagmar_interpreter::state::ready_queues::Backpressure;
use dagmar_state_types::holds;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::WorkerNo;

use crate::placement::changes::listing_key;
use crate::placement::class::{ALL_PRIORITIES, ListedQueue, WaitStatus};
use crate::placement::quota::Allocation;
use crate::placement::{SchedulingClass, WaitingRun};
use crate::state::SchedulerState;

impl SchedulerState {
    pub(super) fn check_schedule(&self) -> Result<(), String> {
        self.check_listed_runs()?;
        self.check_reservations()?;
        self.check_waiting_leases()?;
        let stale = self.stale_placement_index();
        holds!(stale.is_none(), "the index of {stale:?} is out of date");
        for class in self.placer.waiting_classes() {
            self.check_waiting_class(class)?;
        }
        Ok(())
    }

    fn check_waiting_leases(&self) -> Result<(), String> {
        let mut fences = SortedSet::new();
        let mut by_queue: SortedMap<_, u32> = SortedMap::new();
        let mut kept: SortedMap<_, Allocation> = SortedMap::new();
        for (fence, lease) in self.leases.iter() {
            if lease.is_live && lease.is_waiting {
                let class = &self.placer.classes[lease.class];
                fences.insert(fence);
                *by_queue.entry((lease.run_index, lease.class)).or_default() += 1;
                let sum = kept.entry(&class.namespace).or_default();
                *sum = sum.plus(class.allocation().without_cpus());
            }
        }

        holds!(
            self.placer.waiting_leases == fences,
            "the waiting leases are {fences:?}"
        );
        for (namespace, account) in &self.placer.accounts {
            let sum = kept.remove(namespace).unwrap_or_default();
            holds!(
                account.kept_by_waiting == sum,
                "the waiting steps of {namespace} keep {sum:?}"
            );
        }
        for (run_index, run) in self.runs.unarchived() {
            for queue in run.queues.iter() {
                let count = by_queue.remove(&(run_index, queue.class)).unwrap_or(0);
                holds!(
                    queue.waiting_leases == count && (count > 0 || !queue.is_held),
                    "{queue:?} has {count} waiting leases"
                );
                holds!(
                    queue.backpressure != Backpressure::Holding || run.leases > 0,
                    "{queue:?} is held, but no lease is left to end"
                );
            }
        }
        Ok(())
    }

    fn check_listed_runs(&self) -> Result<(), String> {
        let classes = self.placer.classes.iter();
        let mut expected: Vec<SchedulingClass> = classes.map(SchedulingClass::freeze).collect();
        for (run_index, run) in self.runs.unarchived() {
            holds!(!run.is_touched, "run {} is touched", run.number);
            holds!(
                run.queues.is_reviewed(),
                "the scheduler has missed a change in the queues of run {}",
                run.number
            );
            let may_run = run.is_live() && run.may_start();
            for (index, queue) in run.queues.iter().enumerate() {
                let key = (may_run && queue.has_startable()).then(|| listing_key(run));
                holds!(
                    queue.key == key,
                    "run {}: {:?} is not {key:?}",
                    run.number,
                    queue.key
                );

                let class = &mut expected[queue.class];
                let ready = queue.listed_len();
                class.queues.insert(run_index, ListedQueue { index, ready });
                class.ready += u64::from(ready);
                class.waiting.extend(key.map(|leases| WaitingRun {
                    leases,
                    run: run.number,
                    run_index,
                }));
            }
        }

        for (class, expected) in self.placer.classes.iter().zip(expected) {
            let is_equal = class.waiting == expected.waiting
                && class.queues == expected.queues
                && class.ready == expected.ready;
            holds!(is_equal, "{class:?} should list the runs of {expected:?}");
        }
        Ok(())
    }

    fn check_reservations(&self) -> Result<(), String> {
        let mut by_class: SortedMap<_, SortedSet<_>> = SortedMap::new();
        let mut by_namespace: SortedMap<_, SortedSet<_>> = SortedMap::new();
        for (worker, row) in self.workers.iter() {
            for (namespace, reservation) in &row.reserved_for {
                holds!(
                    row.is_schedulable(self.leader_epoch),
                    "worker {worker} is reserved in vain"
                );
                by_class
                    .entry(reservation.class)
                    .or_default()
                    .insert(reservation.on(worker));
                by_namespace
                    .entry(namespace)
                    .or_default()
                    .insert(reservation.on(worker));
            }
        }

        for (number, class) in (0..).map(ClassNo).zip(&self.placer.classes) {
            let reserved = by_class.remove(&number).unwrap_or_default();
            holds!(
                class.reserved == reserved,
                "class {number} has {reserved:?}"
            );
            holds!(
                reserved.len() as u64 <= class.ready,
                "class {number} has more reservations than trials"
            );
        }

        let total: usize = by_namespace.values().map(SortedSet::len).sum();
        let one_each = by_namespace.len();
        holds!(
            total <= self.placer.cluster_reservation_limit().max(one_each),
            "the cluster has too many reservations: {by_namespace:?}"
        );
        for (namespace, listed) in self.placer.reservations.iter() {
            let reserved = by_namespace.remove(namespace).unwrap_or_default();
            let protected = reserved
                .iter()
                .filter(|worker| worker.up_to == ALL_PRIORITIES);
            holds!(
                listed.workers == reserved && listed.protected == protected.count(),
                "{namespace} has {reserved:?}"
            );
            holds!(
                reserved.len() <= self.placer.reservation_limit(namespace),
                "{namespace} has reserved too many workers"
            );
        }
        holds!(by_namespace.is_empty(), "not listed: {by_namespace:?}");
        Ok(())
    }

    fn check_waiting_class(&self, number: ClassNo) -> Result<(), String> {
        let class = &self.placer.classes[number];
        let has_worker = self
            .workers
            .values()
            .filter(|worker| self.is_usable(worker, class))
            .count()
            >= self.workers_needed(number);
        holds!(
            self.has_usable_worker(number) == has_worker,
            "the index misses a worker for class {number}"
        );
        let has_right_status = match class.status {
            WaitStatus::Parked => !has_worker,
            WaitStatus::Withheld => !self.may_lease(number),
            WaitStatus::Unsearched | WaitStatus::Blocked => true,
        };
        holds!(has_right_status, "class {number} is {:?}", class.status);

        // No trial may wait while a suitable worker is idle, unless scheduling continues in the
        // next entry.
        if !self.placer.is_unfinished && self.may_lease(number) {
            let idle = self.find_idle_worker(number);
            holds!(idle.is_none(), "class {number} waits, and {idle:?} is idle");
        }
        Ok(())
    }

    /// Finds a worker that could run a trial of the class now.
    fn find_idle_worker(&self, class: ClassNo) -> Option<WorkerNo> {
        let required = &self.placer.classes[class];
        if required.is_gang() {
            let workers = self.workers.iter().map(|(number, _)| number);
            return workers
                .filter(|worker| self.has_room_for_ranks(class, *worker))
                .nth(self.workers_needed(class) - 1);
        }
        // A retry may leave the worker on which it failed idle, to wait for a better one. The
        // scheduler then keeps that worker as a candidate, and sets a time to look at it again.
        let is_avoided =
            |number| self.placer.recheck_at.is_some() && self.placer.candidates.contains(&number);
        let idle = self.workers.iter().find(|(number, worker)| {
            self.is_usable(worker, required)
                && !is_avoided(*number)
                && !worker.has_prefetched()
                && required.free_capacity(worker) > 0
                && self.leases_left(worker, &required.namespace) > 0
                && self.is_compatible(worker, required)
                && self.unreserved_capacity(class, *number) > 0
                && self.unclaimed_capacity(required, *number) > 0
        });
        idle.map(|(number, _)| number)
    }
}
