//! Reservations keep the smaller steps of a namespace from starving its large ones.
//!
//! A step that needs 8 CPUs would never start while steps of 1 CPU take each CPU that becomes free.
//! So it reserves a worker, on which the others may then use only what it does not need.
//! Reservations belong to a class.
//!
//! - When a step of lower priority is about to overtake it, each waiting step reserves a worker.
//! - A class is overdue when it has got no lease for a minute. Its steps then do the same when a
//!   step of equal priority is about to overtake them.
//! - An overdue class is also protected by one reservation that holds against all priorities.
//!
//! All namespaces together reserve at most a quarter of the workers, and share that number evenly.
//! Each may always have one reservation, though. Otherwise its large steps would have to wait for the
//! longest step of another team.
//!
//! A namespace has few reservations, and one of them may wait for a step that runs for days. So at
//! the limit, a protected class yields to an overtaken one when its turn is over. Each of its turns
//! is twice as long as the last, so that one of them is long enough.
//!
//! A reservation binds only its own namespace; `claims` do the same job between namespaces.
//! Changing the constants below needs a new rule level.

use dagmar_interpreter::state::class::ClassNo;
use dagmar_types::collections::SortedSet;
use dagmar_types::ids::WorkerNo;
use dagmar_types::namespace::Namespace;
use dagmar_types::time::{LogTime, Span};

use super::Placer;
use super::class::{ALL_PRIORITIES, Reservation, ReservedWorker};
use super::class_index::ClassSummary;
use super::quota::Allocation;
use super::room::Room;
use super::worker_index::WorkerLoad;
use crate::state::SchedulerState;

/// One in this many workers may be reserved, both in the cluster and among those of a namespace.
const WORKERS_PER_RESERVATION: usize = 4;

/// The reservations of a namespace. They are derived from the rows of the workers.
#[derive(Clone, Debug, Default)]
pub struct NamespaceReservations {
    /// The weakest comes first.
    pub workers: SortedSet<ReservedWorker>,
    /// How many of them hold against all priorities.
    pub(crate) protected: usize,
}

impl Placer {
    pub(super) fn list_reservation(&mut self, worker: WorkerNo, reservation: Reservation) {
        let class = &mut self.classes[reservation.class];
        class.reserved.insert(reservation.on(worker));
        let all = &mut self.reservations[&class.namespace];
        all.workers.insert(reservation.on(worker));
        all.protected += usize::from(reservation.up_to == ALL_PRIORITIES);
    }

    fn unlist_reservation(&mut self, worker: WorkerNo, reservation: Reservation) {
        let class = &mut self.classes[reservation.class];
        class.reserved.remove(&reservation.on(worker));
        let all = &mut self.reservations[&class.namespace];
        all.workers.remove(&reservation.on(worker));
        all.protected -= usize::from(reservation.up_to == ALL_PRIORITIES);
        if all.workers.is_empty() {
            self.reservations.remove(&class.namespace);
        }
    }

    /// The number of workers that all namespaces together may reserve.
    pub fn cluster_reservation_limit(&self) -> usize {
        self.workers.schedulable / WORKERS_PER_RESERVATION
    }

    /// The number of workers that a namespace may reserve now.
    pub fn reservation_limit(&self, namespace: &Namespace) -> usize {
        let own_limit = self.workers.count(namespace).schedulable / WORKERS_PER_RESERVATION;
        own_limit.min(self.reservation_share(namespace)).max(1)
    }

    /// A namespace's part of the cluster's limit. Those that hold less than an equal part keep what
    /// they have, and the others divide the rest.
    fn reservation_share(&self, namespace: &Namespace) -> usize {
        let mut held_by_others: Vec<usize> = self
            .reservations
            .iter()
            .filter(|(other, _)| *other != namespace)
            .map(|(_, held)| held.workers.len())
            .collect();
        held_by_others.sort_unstable();

        let mut left = self.cluster_reservation_limit();
        let mut sharers = held_by_others.len() + 1;
        for held in held_by_others {
            if held > left / sharers {
                break;
            }
            left -= held;
            sharers -= 1;
        }
        left / sharers
    }

    /// Protected classes get half of the limit, so that urgent steps can still reserve the rest.
    fn may_protect_another(&self, namespace: &Namespace) -> bool {
        let protected = self.reservations[namespace].protected;
        protected == 0 || protected < self.reservation_limit(namespace).div_ceil(2)
    }

    /// The reservation that has to end for a new one; None while the namespace is below its limit.
    fn next_to_displace(&self, namespace: &Namespace) -> Option<ReservedWorker> {
        let reserved = &self.reservations[namespace].workers;
        let weakest = *reserved.first()?;
        (reserved.len() >= self.reservation_limit(namespace)).then_some(weakest)
    }
}

impl SchedulerState {
    pub(super) fn is_overdue(&self, blocked_since: LogTime) -> bool {
        self.log_time() >= blocked_since + self.ruleset.reserve_after
    }

    /// Makes one reservation for a step that a lease for `class` on `worker` would overtake.
    /// Returns whether it did, in which case the lease may no longer fit there.
    pub(super) fn reserve_for_overtaken(&mut self, class: ClassNo, worker: WorkerNo) -> bool {
        let namespace = &self.placer.classes[class].namespace;
        let to_displace = self.placer.next_to_displace(namespace);
        let mut overtaken = self.overtaken_class(class, worker, to_displace);
        if overtaken.is_none() && to_displace.is_some() {
            overtaken = self.end_turn_for_overtaken(class, worker);
        }
        overtaken.is_some_and(|reservation| self.reserve_best_worker(reservation))
    }

    /// If only the limit keeps an overtaken step from reserving a worker, ends the protection of a
    /// class whose turn is over. Returns the reservation for which that has made room.
    fn end_turn_for_overtaken(&mut self, class: ClassNo, worker: WorkerNo) -> Option<Reservation> {
        let namespace = self.placer.classes[class].namespace.clone();
        let classes = self.placer.waiting.competing.get(&namespace)?;
        let ended_at =
            |summary: &ClassSummary| summary.turn_ends_at.filter(|end| *end <= self.time);
        let holder = classes.best(ended_at, |_| true)?;
        let overtaken = self.overtaken_class(class, worker, None)?;

        // Where both wait for the same workers, the more urgent class stays first.
        let priority = |class: ClassNo| self.placer.classes[class].placement.priority;
        let stays_first =
            priority(holder) > priority(overtaken.class) && self.waits_for(holder, worker);
        if holder == overtaken.class || stays_first {
            return None;
        }

        let holder = &mut self.placer.classes[holder];
        let protected = holder.protected_worker()?;
        holder.turns_lost = holder.turns_lost.saturating_add(1);
        // Otherwise it would still have waited longest, and be protected again at once.
        holder.blocked_since = self.time;
        self.unreserve(&namespace, protected);
        self.review_changed_workers();
        Some(overtaken)
    }

    /// The reservation due to the first class that is ahead of `class`, and waits for `worker`.
    fn overtaken_class(
        &self,
        class: ClassNo,
        worker: WorkerNo,
        to_displace: Option<ReservedWorker>,
    ) -> Option<Reservation> {
        let namespace = &self.placer.classes[class].namespace;
        let overtaking = self.serving_order(class)?;
        let size = self.placer.workers.by_size.get(worker)?;

        // A reservation replaces only weaker ones, so two classes cannot displace each other forever.
        let on_worker = self.workers.get(worker).reserved_for.get(namespace);
        let to_exceed = on_worker
            .map(|other| other.up_to)
            .max(to_displace.map(|other| other.up_to));

        let rank = |summary: &ClassSummary| {
            let order = summary.order_if_unreserved?;
            let up_to = self.reservable_up_to(order.priority(), summary.blocked_since()?);
            let is_entitled = order < overtaking
                && up_to >= overtaking.priority()
                && to_exceed.is_none_or(|other| up_to > other)
                && size.may_take(&summary.need.starting_at(self.log_time()));
            is_entitled.then_some(order)
        };
        let found = self.best_startable(namespace, rank, |other| {
            let reserved = self.placer.classes[other].reserved.len() as u64;
            reserved < self.startable_trials(other) && self.waits_for(other, worker)
        })?;

        let class = &self.placer.classes[found];
        Some(Reservation {
            class: found,
            up_to: self.reservable_up_to(class.placement.priority, class.blocked_since),
        })
    }

    /// The highest priority against which each step of a class may reserve a worker.
    fn reservable_up_to(&self, priority: i32, blocked_since: LogTime) -> i32 {
        if self.is_overdue(blocked_since) {
            priority.min(ALL_PRIORITIES - 1)
        } else {
            priority.saturating_sub(1)
        }
    }

    /// Protects the overdue classes of a namespace, starting with the one that has waited longest.
    /// `freed` are the workers that have gained capacity in this entry.
    pub(super) fn protect_overdue(&mut self, namespace: &Namespace, freed: &SortedSet<WorkerNo>) {
        loop {
            let Some(class) = self.find_with_worker(|state| state.next_to_protect(namespace, None))
            else {
                return;
            };
            if !self.protect(class) {
                break;
            }
        }

        // Other protected classes have all the workers of that class. It must not hold up classes
        // that need different workers, and trying each of them in every entry would cost too much.
        for worker in freed {
            if let Some(class) = self.next_to_protect(namespace, Some(*worker)) {
                self.protect(class);
            }
        }
    }

    /// The overdue class that has waited longest; with a `worker`, among those that could reserve it.
    fn next_to_protect(&self, namespace: &Namespace, worker: Option<WorkerNo>) -> Option<ClassNo> {
        let workers = &self.placer.workers.by_load;
        let load = match worker {
            Some(worker) => workers.get(worker)?,
            None => workers.summary()?,
        };
        if load.is_reserved_against(namespace, ALL_PRIORITIES)
            || !self.placer.may_protect_another(namespace)
        {
            return None;
        }

        let rank = |summary: &ClassSummary| {
            let since = summary.unprotected_since?;
            (self.is_overdue(since) && load.total.covers(&summary.need)).then_some(since)
        };
        self.best_startable(namespace, rank, |class| {
            worker.is_none_or(|worker| self.waits_for(class, worker))
        })
    }

    /// Returns false if the class finds no worker to reserve.
    fn protect(&mut self, class: ClassNo) -> bool {
        let reservation = Reservation {
            class,
            up_to: ALL_PRIORITIES,
        };
        let row = &mut self.placer.classes[class];
        let factor = 2_u64.saturating_pow(row.turns_lost.into());
        let turn = Span(self.ruleset.reserve_after.0.saturating_mul(factor));
        row.turn_ends_at = self.time + turn;

        // A worker that the class has reserved already is further along than a new one.
        if let Some(own) = self.placer.classes[class].reserved.last() {
            self.reserve(own.worker, reservation);
            return true;
        }
        self.reserve_best_worker(reservation)
    }

    /// Reserves the suitable worker with the most free CPUs. It takes a worker from a weaker
    /// reservation only if there is no other. Returns false if there is none at all.
    fn reserve_best_worker(&mut self, reservation: Reservation) -> bool {
        let Reservation { class, up_to } = reservation;
        let namespace = &self.placer.classes[class].namespace;
        let need = self.need_of(class);
        let rank = |load: &WorkerLoad| {
            let is_suitable =
                load.total.covers(&need) && !load.is_reserved_against(namespace, up_to);
            is_suitable.then(|| (load.is_reserved_by(namespace), load.idlest_first(namespace)))
        };

        let workers = &self.placer.workers.by_load;
        let Some(worker) = workers.best(rank, |worker| self.waits_for(class, worker)) else {
            return false;
        };
        self.reserve(worker, reservation);
        true
    }

    fn reserve(&mut self, worker: WorkerNo, reservation: Reservation) {
        let namespace = self.placer.classes[reservation.class].namespace.clone();
        self.unreserve(&namespace, worker);
        if let Some(weakest) = self.placer.next_to_displace(&namespace) {
            self.unreserve(&namespace, weakest.worker);
        }

        self.workers
            .get_mut(worker)
            .reserved_for
            .insert(namespace, reservation);
        self.placer.list_reservation(worker, reservation);
        self.index_class(reservation.class);
        self.review_changed_workers();
    }

    /// Whether a trial of the class starts on the worker once that has room.
    pub(super) fn waits_for(&self, class: ClassNo, worker: WorkerNo) -> bool {
        self.is_usable(self.workers.get(worker), &self.placer.classes[class])
            && !self.placer.classes[class].is_gang()
            && self.reserving_gang(class, worker).is_none()
            && self.fits_beside_waiting(class, worker)
            && self.next_trial(class, worker).is_ok()
    }

    /// The number of ready trials of the class that its pool and its quota would let start.
    fn startable_trials(&self, class_no: ClassNo) -> u64 {
        if self.is_withheld(class_no) {
            return 0;
        }
        let class = &self.placer.classes[class_no];
        let trials = class
            .ready
            .min(self.quota_capacity(class_no, Allocation::default()));
        let Some(pool) = &class.pool else {
            return trials;
        };
        let free_slots = self.placer.pools.free_slots(&class.namespace, pool);
        trials.min(free_slots.into())
    }

    /// Updates the reservations for a lease that the class is about to get on the worker.
    pub(super) fn use_reservation(&mut self, class_no: ClassNo, worker: WorkerNo) {
        let class = &self.placer.classes[class_no];
        let namespace = class.namespace.clone();
        let up_to = self.reservable_up_to(class.placement.priority, class.blocked_since);

        // Either the reservation has served its purpose, or a step that need not respect it takes
        // the room. The holder then reserves anew, instead of waiting for that step to end.
        if !self
            .workers
            .get(worker)
            .is_reserved_against(class_no, class)
        {
            self.unreserve(&namespace, worker);
        }
        // The class is not starving any more, so higher priorities go first again.
        if let Some(protected) = self.placer.classes[class_no].protected_worker() {
            self.reserve(
                protected,
                Reservation {
                    class: class_no,
                    up_to,
                },
            );
        }
    }

    /// Ends the reservations of a class for which it has no trial that could start.
    pub(super) fn end_surplus_reservations(&mut self, class: ClassNo) {
        while let Some(weakest) = self.placer.classes[class].reserved.first().copied()
            && self.placer.classes[class].reserved.len() as u64 > self.startable_trials(class)
        {
            let namespace = self.placer.classes[class].namespace.clone();
            self.unreserve(&namespace, weakest.worker);
        }
    }

    /// Ends the weakest reservations of the namespaces that are over their limits, because workers
    /// have left, or because other namespaces have taken their shares.
    pub(super) fn enforce_reservation_limits(&mut self, namespaces: &[Namespace]) {
        for namespace in namespaces {
            let reserved = &self.placer.reservations[namespace].workers;
            // One reservation is always allowed.
            if reserved.len() <= 1 {
                continue;
            }

            let limit = self.placer.reservation_limit(namespace);
            let excess = reserved.len().saturating_sub(limit);
            let weakest: Vec<ReservedWorker> = reserved.iter().take(excess).copied().collect();
            for reservation in weakest {
                self.unreserve(namespace, reservation.worker);
            }
        }
        self.review_changed_workers();
    }

    /// Ends the reservations of a worker whose holders would not start there any more, for example
    /// because their quota is used up, or the worker has too little time left.
    pub(super) fn end_futile_reservations(&mut self, worker: WorkerNo) {
        let Some(row) = self.workers.find(worker) else {
            return;
        };
        for (namespace, Reservation { class, .. }) in row.reserved_for.clone() {
            if !self.waits_for(class, worker) {
                self.unreserve(&namespace, worker);
            }
            self.end_surplus_reservations(class);
        }
    }

    /// Ends the reservations of the worker, so that their classes look elsewhere.
    pub(crate) fn unreserve_worker(&mut self, worker: WorkerNo) {
        let Some(row) = self.workers.find(worker) else {
            return;
        };
        for namespace in row.reserved_for.clone().keys() {
            self.unreserve(namespace, worker);
        }
    }

    /// Ends the namespace's reservation of the worker, if it has one.
    fn unreserve(&mut self, namespace: &Namespace, worker: WorkerNo) {
        let reservations = &self.workers.get(worker).reserved_for;
        let Some(&reservation) = reservations.get(namespace) else {
            return;
        };
        self.workers.get_mut(worker).reserved_for.remove(namespace);
        self.placer.unlist_reservation(worker, reservation);
        self.index_class(reservation.class);

        // The classes that had to leave room on the worker may fit now.
        if self.workers.get(worker).free_cpu_millis() > 0 {
            self.placer.candidates.insert(worker);
            self.placer.workers.add_candidate(worker);
        }
    }

    /// False if the namespace's reservation of a worker leaves none of the summarised classes enough
    /// of the `free` room. Without this test, every class ahead of the holder would try the worker.
    pub(super) fn may_fit_beside_reservation(
        &self,
        namespace: &Namespace,
        classes: &ClassSummary,
        worker: WorkerNo,
        free: Room,
    ) -> bool {
        let Some(reservation) = self.workers.get(worker).reserved_for.get(namespace) else {
            return true;
        };
        let holder = &self.placer.classes[reservation.class];
        classes.order.priority() > reservation.up_to
            || free.beside(holder).covers(&classes.need)
            || classes.may_include(reservation.class, holder)
    }

    /// The number of trials of a class for which reservations leave room on a worker; `u64::MAX` if
    /// it need not respect any.
    pub(crate) fn unreserved_capacity(&self, class: ClassNo, worker: WorkerNo) -> u64 {
        self.capacity_beside_reservation(class, worker)
            .min(self.capacity_beside_gang(class, worker))
    }

    fn capacity_beside_reservation(&self, class_no: ClassNo, worker: WorkerNo) -> u64 {
        let class = &self.placer.classes[class_no];
        let worker = self.workers.get(worker);
        if !worker.is_reserved_against(class_no, class) {
            return u64::MAX;
        }
        let holder = &self.placer.classes[worker.reserved_for[&class.namespace].class];
        // The holder also needs one of the worker's leases, which tiny steps could use up.
        let leases_left = self.leases_left(worker, &class.namespace).saturating_sub(1);
        class
            .capacity_beside(worker, &[holder])
            .min(leases_left.into())
    }
}
