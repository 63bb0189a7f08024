//! Claims: a namespace whose step does not fit yet keeps its turn.
//!
//! It claims the step's resources on one worker, and the namespaces after it get only the rest.
//! Otherwise their smaller steps would take every fraction of a CPU that becomes free. Claims are
//! made anew in each round, so they follow the order of fair share.

use std::cmp::Reverse;

use dagmar_common::graph::amount_of;
use dagmar_common::ids::WorkerNo;

use super::SchedulingClass;
use crate::state::State;

/// The resources for one trial of a class on a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Claim {
    pub class: u32,
    pub worker: WorkerNo,
}

impl State {
    /// Claims a worker for the first of these classes that any worker can run.
    pub(super) fn claim_worker(&mut self, classes: &[u32]) {
        let has_claim = |class: &u32| self.scheduler.claims.iter().any(|it| it.class == *class);
        let mut classes: Vec<u32> = self.startable(classes).filter(|it| !has_claim(it)).collect();
        classes.sort_by_cached_key(|class| self.serving_order(*class));
        let claim = classes.into_iter().find_map(|class| {
            (0..self.workers.rows.len() as u32)
                .map(|worker| Claim { class, worker: WorkerNo(worker) })
                .filter(|claim| self.is_claimable(*claim))
                .min_by_key(|claim| Reverse(self.workers.get(claim.worker).free_cpu_millis()))
        });
        self.scheduler.claims.extend(claim);
    }

    /// Whether a trial of the class starts on the worker once the claimed resources are free.
    pub(super) fn is_claimable(&self, claim: Claim) -> bool {
        let (class, worker) =
            (&self.scheduler.classes[claim.class as usize], self.workers.get(claim.worker));
        self.is_usable(worker, class)
            && !worker.is_reserved_against(claim.class, class)
            && self.next_trial(claim.class, claim.worker).is_ok()
    }

    /// The number of trials of a class for which the claims of other namespaces leave room.
    pub(crate) fn unclaimed_slots(&self, class: &SchedulingClass, number: WorkerNo) -> u64 {
        let claims = self.scheduler.claims.iter().filter(|claim| claim.worker == number);
        let claimants = claims
            .map(|claim| &self.scheduler.classes[claim.class as usize])
            .filter(|claimant| claimant.namespace != class.namespace);
        if claimants.clone().next().is_none() {
            return u64::MAX;
        }
        if class.is_isolated || claimants.clone().any(|claimant| claimant.is_isolated) {
            return 0;
        }
        let slots = |free: u64, need: &dyn Fn(&SchedulingClass) -> u64| {
            claimants.clone().map(need).fold(free, u64::saturating_sub) / need(class)
        };
        let worker = self.workers.get(number);
        let resources = class.placement.amounts.iter().map(|(name, _)| {
            slots(worker.free_resource(name), &|it| amount_of(&it.placement.amounts, name))
        });
        resources.fold(slots(worker.free_cpu_millis(), &|it| it.cpu_millis().into()), u64::min)
    }

    /// Offers what the `previous` claims have withheld again, if the claims have changed.
    pub(super) fn release_claims(&mut self, previous: &[Claim]) {
        if previous == self.scheduler.claims {
            return;
        }
        for Claim { worker, .. } in previous {
            if self.workers.get(*worker).free_cpu_millis() > 0 {
                self.scheduler.candidates.insert(*worker);
                self.scheduler.is_unfinished = true;
            }
        }
    }
}
