//! Claims: a namespace whose step does not fit yet keeps its turn.
//!
//! It claims the step's resources on one worker, and the namespaces after it get only the rest.
//! Otherwise their smaller steps would take every fraction of a CPU that becomes free. Claims are
//! made anew in each round, so they follow the order of fair share.
//!
//! Claimed resources stay idle until the whole step fits, so the other namespaces lose them just as
//! if the claimant were using them. A namespace *overclaims* if what it uses and what it claims
//! together exceed its fair share. Its claims then hold only during *windows*, which take about a
//! quarter of the time. The windows double in length, so that one of them is eventually long enough
//! for the steps in the way to end. Changing the constants below needs a new rule level.

use std::cmp::Reverse;

use dagmar_common::graph::{GPUS, amount_of};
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

        // The time since `since` lies between `period` and `2 * period`. The window is the last
        // quarter of that interval.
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
    /// Makes at most one claim for a namespace: for the first of its `classes`, in serving order,
    /// that has no claim yet and can make a justified one.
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
        if self.is_overclaim(claim, capacity) {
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
        // A namespace that has not overclaimed yet would start its first window with this claim.
        let is_window_open = since.is_none_or(|since| Window::at(since, self.log_time()).is_open);
        if !is_window_open && self.is_overclaim(claim, capacity) {
            return false;
        }
        self.fits_beside_own_leases(claim)
    }

    /// Whether a new claim keeps CPUs idle and, together with the leases and the other claims of
    /// its namespace, exceeds the fair share.
    fn is_overclaim(&self, claim: Claim, capacity: ClusterCapacity) -> bool {
        // A claim on a fully busy worker keeps nothing idle.
        if self.workers.get(claim.worker).free_cpu_millis() == 0 {
            return false;
        }

        let namespace = &self.scheduler.classes[claim.class].namespace;
        let mut claimed = self.claimed_by(claim);
        for other in &self.scheduler.claims {
            if self.scheduler.classes[other.class].namespace == *namespace {
                claimed = claimed.plus(self.claimed_by(*other));
            }
        }
        self.exceeds_fair_share(namespace, claimed, capacity)
    }

    /// The resources of a claim. An isolated trial claims all CPUs of its worker.
    fn claimed_by(&self, claim: Claim) -> Allocation {
        let class = &self.scheduler.classes[claim.class];
        let mut claimed = class.allocation();
        if class.is_isolated {
            claimed.cpu_millis = self.workers.get(claim.worker).cpu_millis.into();
        }
        claimed
    }

    /// Whether the trial would fit if only other namespaces made room.
    fn fits_beside_own_leases(&self, claim: Claim) -> bool {
        let class = &self.scheduler.classes[claim.class];
        let worker = self.workers.get(claim.worker);
        let leases = self
            .leases_of(claim.worker)
            .filter_map(|fence| self.leases.live(fence));
        // A worker lists the leases that occupy resources (charged ones) before all that are only
        // queued on it; see `WorkerRow::charge_prefetched`.
        let running = leases.take_while(|lease| lease.is_charged);
        let classes = running.map(|lease| &self.scheduler.classes[lease.class]);
        let own: Vec<_> = classes
            .filter(|other| other.namespace == class.namespace)
            .collect();

        let own_cpu_millis: u64 = own.iter().map(|other| u64::from(other.cpu_millis())).sum();
        if own_cpu_millis + self.claimed_by(claim).cpu_millis > u64::from(worker.cpu_millis) {
            return false;
        }
        class.placement.whole_amounts().all(|(name, _)| {
            let mut held = own
                .iter()
                .map(|other| amount_of(&other.placement.amounts, name))
                .fold(0, u64::saturating_add);
            if name == GPUS {
                held = held.saturating_add(worker.gpu_shares.device_count_of(&class.namespace));
            }
            let free = amount_of(&worker.resources, name).saturating_sub(held);
            class.slots_in(worker, name, free) > 0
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

    /// The number of trials of a class for which the claims of other namespaces leave room on a
    /// worker; `u64::MAX` if they have no claim on it.
    pub(crate) fn unclaimed_slots(&self, class: &SchedulingClass, worker_no: WorkerNo) -> u64 {
        let claims = self
            .scheduler
            .claims
            .iter()
            .filter(|claim| claim.worker == worker_no);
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

        let worker = self.workers.get(worker_no);
        let unclaimed_cpu_millis = claimants
            .clone()
            .map(|claimant| u64::from(claimant.cpu_millis()))
            .fold(worker.free_cpu_millis(), u64::saturating_sub);
        let mut slots = unclaimed_cpu_millis / u64::from(class.cpu_millis());
        for (name, _) in class.placement.whole_amounts() {
            let claimed = claimants
                .clone()
                .map(|claimant| claimant.placement.whole_amount(name))
                .fold(0, u64::saturating_add);
            // While a claim is unmet, not even a shared GPU is refilled, or it would never be free.
            let Some(unclaimed) = worker.free_resource(name).checked_sub(claimed) else {
                return 0;
            };
            slots = slots.min(class.slots_in(worker, name, unclaimed));
        }
        slots
    }

    /// If the claims differ from those of the `previous` round, asks for a round that examines
    /// the previously claimed workers. Classes that skipped them because of a claim may fit now.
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
