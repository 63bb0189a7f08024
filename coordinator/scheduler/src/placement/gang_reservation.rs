//! Keeps small steps from starving a gang, which needs room on several workers at once. The gang
//! reserves workers, on which other steps must then leave room for it.
//!
//! Only one gang of a namespace reserves workers at a time, because two could each hold what the
//! other lacks. At first, only steps of a lower priority respect the reservation. After a minute
//! without a lease, the gang's class is overdue, and all steps that have not waited even longer
//! respect it. Like any reservation, it binds only its own namespace. Against the others, an
//! overdue gang makes `claims` on its workers.
//!
//! One of the workers may be busy for days while the others stay idle. So the reservation lasts for
//! a limited turn, and then yields for a minute. Each turn is twice as long as the last, so that
//! one of them is long enough.

use dagmar_interpreter::state::class::ClassNo;
use dagmar_types::collections::SortedSet;
use dagmar_types::ids::WorkerNo;
use dagmar_types::namespace::Namespace;
use dagmar_types::time::{LogTime, Span};

use super::claims::Claim;
use super::class_index::ClassSummary;
use super::worker_index::WorkerLoad;
use crate::state::SchedulerState;

/// The first turn, as a multiple of the wait before it. Changing this needs a new rule level.
const FIRST_TURN_FACTOR: u64 = 5;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GangReservation {
    pub(crate) class: ClassNo,
    pub(crate) workers: SortedSet<WorkerNo>,
    /// Set while the reservation holds against all priorities.
    pub(crate) turn_ends_at: Option<LogTime>,
}

impl SchedulerState {
    /// Resets the timer after which the class is overdue. This also happens when one of its
    /// attempts ends, because a queue of long gangs would otherwise keep its workers forever.
    pub(crate) fn restart_gang_wait(&mut self, class: ClassNo) {
        self.placer.classes[class].blocked_since = self.time;
        self.placer.changed_classes.insert(class);
    }

    pub(super) fn review_gang_reservations(&mut self) {
        let placer = &self.placer;
        let mut namespaces = SortedSet::from_iter(placer.gang_reservations.keys().cloned());
        for (namespace, classes) in placer.waiting.competing.iter() {
            if classes
                .summary()
                .is_some_and(|all| all.gang_since.is_some())
            {
                namespaces.insert(namespace.clone());
            }
        }
        for namespace in namespaces {
            self.review_gang_reservation(namespace);
        }
    }

    /// Decides which step reserves which workers. The cost depends only on its number of nodes.
    pub(super) fn review_gang_reservation(&mut self, namespace: Namespace) {
        let previous = self.placer.gang_reservations.get(&namespace).cloned();
        if let Some(previous) = &previous
            && previous.turn_ends_at.is_some_and(|end| end <= self.time)
        {
            let class = &mut self.placer.classes[previous.class];
            class.turns_lost = class.turns_lost.saturating_add(1);
            self.restart_gang_wait(previous.class);
            self.review_changes();
        }

        let next = self
            .next_gang(&namespace)
            .map(|class| self.reserve_for_gang(class));
        if next == previous {
            return;
        }
        // Steps that had to leave room may fit now, and others have to give up reservations.
        for reservation in previous.iter().chain(&next) {
            for &worker in &reservation.workers {
                self.placer.candidates.insert(worker);
                self.placer.workers.add_candidate(worker);
            }
        }
        // The namespace may have made its claims in this round already.
        self.placer.is_unfinished |= self.placer.accounts.len() > 1;
        match next {
            Some(next) => self.placer.gang_reservations.insert(namespace, next),
            None => self.placer.gang_reservations.remove(&namespace),
        };
    }

    /// Requests a round for the time at which the first reservation has to yield.
    pub(super) fn recheck_gang_turns(&mut self) {
        let reservations = self.placer.gang_reservations.values();
        let ends = reservations.filter_map(|reservation| reservation.turn_ends_at);
        if let Some(end) = ends.min() {
            self.placer.recheck(end);
        }
    }

    /// The claims that would keep the workers of a namespace's overdue gang from other namespaces.
    pub(super) fn gang_claims(&self, namespace: &Namespace) -> Vec<Claim> {
        let reservation = self.placer.gang_reservations.get(namespace);
        let Some(overdue) = reservation.filter(|reserved| reserved.turn_ends_at.is_some()) else {
            return Vec::new();
        };
        let class = overdue.class;
        let workers = overdue.workers.iter();
        workers.map(|&worker| Claim { class, worker }).collect()
    }

    /// The overdue class with `nodes` that has waited longest, or else the first in serving order.
    fn next_gang(&self, namespace: &Namespace) -> Option<ClassNo> {
        let rank = |summary: &ClassSummary| {
            let since = summary.gang_since?;
            let overdue_since = if self.is_overdue(since) {
                since
            } else {
                self.time
            };
            Some((overdue_since, summary.order))
        };
        let has_enough_workers = |class| {
            let needed = self.workers_needed(class);
            self.kept_workers(class).len() == needed
                || self.reservable_workers(class).nth(needed - 1).is_some()
        };
        self.best_startable(namespace, rank, has_enough_workers)
    }

    /// The workers that will have room for a rank if nothing more starts on them. Those that have it
    /// already come first, and then the idlest.
    fn reservable_workers(&self, class: ClassNo) -> impl Iterator<Item = WorkerNo> {
        let namespace = &self.placer.classes[class].namespace;
        let need = self.need_of(class);
        let rank = move |load: &WorkerLoad| {
            let is_busy = !load.free.covers(&need);
            load.total
                .covers(&need)
                .then(|| (is_busy, load.idlest_first(namespace)))
        };
        let workers = &self.placer.workers.by_load;
        workers.ranked(rank, move |worker| self.is_reservable(class, worker))
    }

    fn is_reservable(&self, class: ClassNo, worker: WorkerNo) -> bool {
        let row = self.workers.find(worker);
        row.is_some_and(|row| self.is_usable(row, &self.placer.classes[class]))
            && self.fits_beside_waiting(class, worker)
    }

    fn gang_reservation_of(&self, class: ClassNo) -> Option<&GangReservation> {
        let namespace = &self.placer.classes[class].namespace;
        let reservation = self.placer.gang_reservations.get(namespace);
        reservation.filter(|reservation| reservation.class == class)
    }

    /// The workers that the class has reserved so far, and that are still of use to it.
    fn kept_workers(&self, class: ClassNo) -> SortedSet<WorkerNo> {
        let reservation = self.gang_reservation_of(class);
        let mut workers = reservation
            .map(|own| own.workers.clone())
            .unwrap_or_default();
        workers.retain(|worker| self.is_reservable(class, *worker));
        workers
    }

    /// Chooses the workers to reserve for the class, preferring those that it has reserved already.
    fn reserve_for_gang(&self, class_no: ClassNo) -> GangReservation {
        let class = &self.placer.classes[class_no];
        let needed = self.workers_needed(class_no);
        let previous = self.gang_reservation_of(class_no);
        let kept = self.kept_workers(class_no);

        let mut workers = Vec::from_iter(kept.iter().copied());
        if kept.len() < needed {
            let others = self
                .reservable_workers(class_no)
                .filter(|worker| !kept.contains(worker));
            workers.extend(others.take(needed));
        } else {
            // Only a worker that has just gained capacity can be a better choice, so most entries
            // need no search.
            let freed = self.placer.candidates.difference(&kept);
            workers.extend(freed.filter(|worker| self.is_reservable(class_no, **worker)));
        }
        // The sort is stable, so a worker that is being emptied yields only to one that has room.
        workers.sort_by_key(|worker| class.free_capacity(self.workers.get(*worker)) == 0);
        workers.truncate(needed);

        let factor = 2_u64
            .saturating_pow(class.turns_lost.into())
            .saturating_mul(FIRST_TURN_FACTOR);
        let new_turn = Span(self.ruleset.reserve_after.0.saturating_mul(factor));
        let turn_ends_at = previous
            .and_then(|previous| previous.turn_ends_at)
            .unwrap_or(self.time + new_turn);
        GangReservation {
            class: class_no,
            workers: workers.into_iter().collect(),
            turn_ends_at: self.is_overdue(class.blocked_since).then_some(turn_ends_at),
        }
    }

    /// The class with `nodes` for which the trials of `class_no` must leave room on the worker.
    pub(super) fn reserving_gang(&self, class_no: ClassNo, worker: WorkerNo) -> Option<ClassNo> {
        let class = &self.placer.classes[class_no];
        let reservation = self.placer.gang_reservations.get(&class.namespace)?;
        if reservation.class == class_no || !reservation.workers.contains(&worker) {
            return None;
        }
        let holder = &self.placer.classes[reservation.class];
        if self.is_overdue(class.blocked_since) && class.blocked_since < holder.blocked_since {
            return None;
        }
        let is_less_urgent = class.placement.priority < holder.placement.priority;
        // Room that other namespaces need not respect would only go to them.
        let has_turn =
            reservation.turn_ends_at.is_some() && !self.is_between_windows(&class.namespace);
        (is_less_urgent || has_turn).then_some(reservation.class)
    }

    /// The number of trials of a class for which the reservation leaves room on a worker; `u64::MAX`
    /// if it need not respect one.
    pub(super) fn capacity_beside_gang(&self, class: ClassNo, worker: WorkerNo) -> u64 {
        let Some(holder) = self.reserving_gang(class, worker) else {
            return u64::MAX;
        };
        let worker = self.workers.get(worker);
        let holder = &self.placer.classes[holder];
        let ranks = vec![holder; self.ranks_per_worker(holder)];
        // The ranks also need leases of the worker, which tiny steps could use up.
        let class = &self.placer.classes[class];
        let leases_left = self
            .leases_left(worker, &class.namespace)
            .saturating_sub(ranks.len() as u32);
        class
            .capacity_beside(worker, &ranks)
            .min(leases_left.into())
    }
}
