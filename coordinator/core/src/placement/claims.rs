//! Claims: a namespace whose step does not fit yet keeps its turn.
//!
//! It claims the step's resources on one worker, and the namespaces after it get only the rest.
//! Otherwise their smaller steps would take every fraction of a CPU that becomes free. Claims are
//! made anew in each round, so they follow the order of fair share.
//!
//! What a claim keeps idle counts like use. Beyond the namespace's fair share, it holds only in
//! windows, which take a quarter of the time. They double in length, so that the step finally
//! outlasts those in its way. Changing the constants below needs a new rule level.

use std::cmp::Reverse;

use dagmar_common::graph::amount_of;
use dagmar_common::ids::WorkerNo;
use dagmar_common::time::{LogTime, Span};

use super::fair_share::ClusterCapacity;
use super::quota::Allocation;
use super::{ClassNo, SchedulingClass};
use crate::state::State;

const FIRST_WINDOW: Span = Span::from_secs(10);
/// The number of classes for which a namespace tries to claim a worker in one round.
const CLASSES_TRIED_MAX: usize = 8;

/// The resources for one trial of a class on a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Claim {
    pub class: ClassNo,
    pub worker: WorkerNo,
}

/// Whether claims beyond the fair share hold, and when that changes.
struct Window {
    is_open: bool,
    until: LogTime,
}

impl Window {
    /// The window that contains `now`. Counted from `since`, windows are open during 0-10 s,
    /// 17.5-20 s, 35-40 s, 70-80 s, and so on.
    fn at(since: LogTime, now: LogTime) -> Window {
        let Some(doublings) = ((now.0 - since.0) / FIRST_WINDOW.0).checked_ilog2() else {
            return Window {
                is_open: true,
                until: since + FIRST_WINDOW,
            };
        };

        let period = FIRST_WINDOW.0 << doublings;
        let opens = since + Span(2 * period - period / 4);
        let closes = since + Span(2 * period);
        let is_open = now >= opens;
        Window {
            is_open,
            until: if is_open { closes } else { opens },
        }
    }
}

impl State {
    /// Claims a worker for the first of these classes that any worker can run.
    pub(super) fn claim_worker(&mut self, classes: &[ClassNo], capacity: ClusterCapacity) {
        let claims = &self.scheduler.claims;
        let mut classes: Vec<ClassNo> = self
            .startable(classes)
            .filter(|class| claims.iter().all(|claim| claim.class != *class))
            .collect();
        classes.sort_by_cached_key(|class| self.serving_order(*class));
        let claim = classes
            .into_iter()
            .map(|class| self.possible_claims(class))
            .filter(|claims| !claims.is_empty())
            .take(CLASSES_TRIED_MAX)
            .flatten()
            .find(|claim| self.is_justified(*claim, capacity));
        if let Some(claim) = claim {
            self.add_claim(claim, capacity);
        }
    }

    /// The claims that a class could make, starting with the worker that has the most free CPUs.
    fn possible_claims(&self, class: ClassNo) -> Vec<Claim> {
        let mut claims: Vec<Claim> = (0..self.workers.rows.len() as u32)
            .map(WorkerNo)
            .map(|worker| Claim { class, worker })
            .filter(|claim| self.is_claimable(*claim))
            .collect();
        claims.sort_by_key(|claim| Reverse(self.workers.get(claim.worker).free_cpu_millis()));
        claims
    }

    pub(super) fn add_claim(&mut self, claim: Claim, capacity: ClusterCapacity) {
        if self.idles_beyond_share(claim, capacity) {
            let namespace = self.scheduler.classes[claim.class].namespace.clone();
            let now = self.log_time();
            self.scheduler
                .account_mut(&namespace)
                .overclaiming_since
                .get_or_insert(now);
        }
        self.scheduler.claims.push(claim);
    }

    /// Whether other namespaces have to respect this claim now.
    pub(super) fn is_justified(&self, claim: Claim, capacity: ClusterCapacity) -> bool {
        let namespace = &self.scheduler.classes[claim.class].namespace;
        let since = self.scheduler.account(namespace).overclaiming_since;
        let is_open = since.is_none_or(|since| Window::at(since, self.log_time()).is_open);
        (is_open || !self.idles_beyond_share(claim, capacity)) && self.fits_beside_own(claim)
    }

    fn idles_beyond_share(&self, claim: Claim, capacity: ClusterCapacity) -> bool {
        let class = &self.scheduler.classes[claim.class];
        let claims = self.scheduler.claims.iter().copied().chain([claim]);
        let own =
            claims.filter(|other| self.scheduler.classes[other.class].namespace == class.namespace);
        let claimed = own
            .map(|other| self.claimed_by(other))
            .fold(Allocation::default(), Allocation::plus);
        // A claim on a fully busy worker keeps nothing idle.
        self.workers.get(claim.worker).free_cpu_millis() > 0
            && self.exceeds_fair_share(&class.namespace, claimed, capacity)
    }

    fn claimed_by(&self, claim: Claim) -> Allocation {
        let class = &self.scheduler.classes[claim.class];
        let mut claimed = class.allocation();
        if class.is_isolated {
            claimed.cpu_millis = self.workers.get(claim.worker).cpu_millis.into();
        }
        claimed
    }

    /// Whether the trial would fit if only other namespaces made room.
    fn fits_beside_own(&self, claim: Claim) -> bool {
        let class = &self.scheduler.classes[claim.class];
        let worker = self.workers.get(claim.worker);
        let leases = self
            .leases_of(claim.worker)
            .filter_map(|fence| self.leases.live(fence));
        let running = leases.take_while(|lease| lease.is_charged);
        let classes = running.map(|lease| &self.scheduler.classes[lease.class]);
        let own: Vec<_> = classes
            .filter(|other| other.namespace == class.namespace)
            .collect();
        let cpu_millis: u64 = own.iter().map(|other| u64::from(other.cpu_millis())).sum();
        cpu_millis + self.claimed_by(claim).cpu_millis <= u64::from(worker.cpu_millis)
            && class.placement.amounts.iter().all(|(name, needed)| {
                let held = own
                    .iter()
                    .map(|other| amount_of(&other.placement.amounts, name));
                held.fold(*needed, u64::saturating_add) <= amount_of(&worker.resources, name)
            })
    }

    /// Requests a round for the time at which the next window opens or closes.
    pub(super) fn recheck_windows(&mut self, now: LogTime) {
        let starts = self
            .scheduler
            .accounts
            .values()
            .filter_map(|account| account.overclaiming_since);
        if let Some(change) = starts.map(|since| Window::at(since, now).until).min() {
            self.scheduler.recheck(change);
        }
    }

    /// Whether a trial of the class starts on the worker once the claimed resources are free.
    pub(super) fn is_claimable(&self, claim: Claim) -> bool {
        let class = &self.scheduler.classes[claim.class];
        let worker = self.workers.get(claim.worker);
        self.is_usable(worker, class)
            && !worker.is_reserved_against(claim.class, class)
            && self.next_trial(claim.class, claim.worker).is_ok()
    }

    /// The number of trials of a class for which the claims of other namespaces leave room.
    pub(crate) fn unclaimed_slots(&self, class: &SchedulingClass, number: WorkerNo) -> u64 {
        let claims = self
            .scheduler
            .claims
            .iter()
            .filter(|claim| claim.worker == number);
        let claimants = claims
            .map(|claim| &self.scheduler.classes[claim.class])
            .filter(|claimant| claimant.namespace != class.namespace);
        if claimants.clone().next().is_none() {
            return u64::MAX;
        }
        // An isolated trial needs the whole worker, so there is no remainder to share.
        if class.is_isolated || claimants.clone().any(|claimant| claimant.is_isolated) {
            return 0;
        }

        let worker = self.workers.get(number);
        let unclaimed_cpu_millis = claimants
            .clone()
            .map(|claimant| u64::from(claimant.cpu_millis()))
            .fold(worker.free_cpu_millis(), u64::saturating_sub);
        let mut slots = unclaimed_cpu_millis / u64::from(class.cpu_millis());
        for (name, _) in &class.placement.amounts {
            let unclaimed = claimants
                .clone()
                .map(|claimant| amount_of(&claimant.placement.amounts, name))
                .fold(worker.free_resource(name), u64::saturating_sub);
            slots = slots.min(unclaimed / amount_of(&class.placement.amounts, name));
        }
        slots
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
