//! Reservations: a class that has waited too long reserves a worker, so that the smaller steps of
//! its namespace cannot starve it.
//!
//! For example, a step that needs 8 CPUs would never start while steps of 1 CPU take each CPU that
//! becomes free. The reserved worker gets no more of those, and drains until the large step fits.

use std::cmp::Reverse;

use dagmar_common::ids::WorkerNo;

use super::ClassNo;
use super::claims::Claim;
use crate::rules::EntryContext;
use crate::state::State;

impl State {
    /// Reserves a worker for each class that has waited too long, and ends the reservations of
    /// classes that could not start a trial anyway.
    pub(super) fn reserve_workers(&mut self, entry: EntryContext) {
        for class_no in (0..self.scheduler.classes.len() as u32).map(ClassNo) {
            if self.awaits_other_processes(class_no) {
                // Waiting for a pool or an exclusive process is not starvation, so that time does
                // not count towards a reservation.
                self.scheduler.classes[class_no].blocked_since = entry.now;
            }
            if !self.is_startable(class_no) {
                self.unreserve(class_no);
                continue;
            }

            let class = &self.scheduler.classes[class_no];
            if class.reserved.is_some()
                || entry.now < class.blocked_since + self.ruleset.reserve_after
            {
                continue;
            }

            if let Some(worker) = self.worker_to_reserve(class_no) {
                self.workers
                    .get_mut(worker)
                    .reserved_for
                    .insert(class.namespace.clone(), class_no);
                self.scheduler.classes[class_no].reserved = Some(worker);
            }
        }
    }

    /// Among the workers that a class may reserve, the one with the most free CPUs.
    fn worker_to_reserve(&self, class_no: ClassNo) -> Option<WorkerNo> {
        let class = &self.scheduler.classes[class_no];
        let leader_epoch = self.leader_epoch;
        let fits = (0..)
            .map(WorkerNo)
            .zip(&self.workers.rows)
            .filter(|(no, worker)| {
                // A worker with a limited lifetime might leave before it has capacity.
                let outlives_trial = worker.terminates_at().is_none()
                    || class.placement.required_lifetime().is_none();
                let is_reservable = worker.is_schedulable(leader_epoch)
                    && !worker.reserved_for.contains_key(&class.namespace);
                is_reservable
                    && outlives_trial
                    && class.fits(worker)
                    && self.next_trial(class_no, *no).is_ok()
            });
        let best = fits.max_by_key(|(no, worker)| (worker.free_cpu_millis(), Reverse(*no)));
        best.map(|(worker, _)| worker)
    }

    /// The reservation of whichever of these classes has waited longest, as the claim that would
    /// protect the reserved worker from other namespaces too.
    pub(super) fn oldest_reservation(&self, classes: &[ClassNo]) -> Option<Claim> {
        let row = |class: ClassNo| &self.scheduler.classes[class];
        self.startable(classes)
            .filter_map(|class| {
                Some(Claim {
                    class,
                    worker: row(class).reserved?,
                })
            })
            .filter(|claim| self.is_claimable(*claim))
            .min_by_key(|claim| row(claim.class).blocked_since)
    }

    /// Ends the reservations of the worker, so that their classes look elsewhere.
    pub(crate) fn unreserve_worker(&mut self, worker: WorkerNo) {
        for class in std::mem::take(&mut self.workers.get_mut(worker).reserved_for).into_values() {
            self.unreserve(class);
        }
    }

    /// Ends the reservation. Other classes skipped the reserved worker, so scheduling runs again.
    pub(super) fn unreserve(&mut self, class: ClassNo) {
        let class = &mut self.scheduler.classes[class];
        let Some(worker) = class.reserved.take() else {
            return;
        };
        self.workers
            .get_mut(worker)
            .reserved_for
            .remove(&class.namespace);
        self.scheduler.candidates.insert(worker);
        self.scheduler.is_unfinished = true;
    }
}
