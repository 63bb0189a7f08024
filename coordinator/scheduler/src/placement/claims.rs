//! Claims: a namespace whose step does not fit yet keeps its turn.
//!
//! It claims the step's resources on one worker, and the namespaces after it get only the rest.
//! Otherwise their smaller steps would take every fraction of a CPU that becomes free. Claims are
//! made anew in each round, so they follow the order of fair share. A step with `nodes` claims all of
//! its workers or none, and nobody claims room that the steps of their own namespace are in the way of.
//!
//! Claimed resources stay idle until the whole step fits, so the other namespaces lose them just as
//! if the claimant were using them. If what a namespace uses and what it claims together exceed its
//! fair share, its claims hold only during time windows, which take about a quarter of the time.
//! The windows double in length, so that one of them is eventually long enough for the steps in the
//! way to end. Changing the constants below needs a new rule level.

use dagmar_interpreter::state::class::ClassNo;
use dagmar_types::graph::{GPUS, amount_of};
use dagmar_types::ids::WorkerNo;
use dagmar_types::namespace::Namespace;
use dagmar_types::time::{LogTime, Span};

use super::SchedulingClass;
use super::fair_share::ClusterCapacity;
use super::quota::Allocation;
use super::worker_index::WorkerLoad;
use crate::state::SchedulerState;

const FIRST_WINDOW: Span = Span::from_secs(10);
/// The number of classes for which a namespace tries to claim a worker in one round.
const CLASSES_TRIED_MAX: usize = 8;
/// The number of workers on which a class tries to claim room, among all workers and again among
/// those that have just gained capacity or were claimed before.
const WORKERS_TRIED_MAX: usize = 8;

/// The resources for one trial of a class on a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claim {
    pub(crate) class: ClassNo,
    pub(crate) worker: WorkerNo,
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

impl SchedulerState {
    /// Makes at most one claim for a namespace: for the first of its classes, in serving order,
    /// that has no claim yet and can make a justified one.
    pub(super) fn claim_worker(&mut self, namespace: &Namespace, capacity: ClusterCapacity) {
        let mut tried: Vec<ClassNo> = self.placer.claims.iter().map(|claim| claim.class).collect();
        for _ in 0..CLASSES_TRIED_MAX {
            let next = self.find_with_worker(|state| {
                state.best_startable(
                    namespace,
                    |class| Some(class.order),
                    |class| !tried.contains(&class),
                )
            });
            let Some(class) = next else { return };
            if let Some(claim) = self.find_claim(class, capacity) {
                self.add_claims(&[claim], capacity);
                return;
            }
            tried.push(class);
        }
    }

    /// A justified claim for the class, preferably on the worker that has the most free CPUs.
    fn find_claim(&self, class_no: ClassNo, capacity: ClusterCapacity) -> Option<Claim> {
        let class = &self.placer.classes[class_no];
        let priority = class.placement.priority;
        let need = self.need_of(class_no);
        let rank = |load: &WorkerLoad| {
            let is_suitable =
                load.total.covers(&need) && !load.is_reserved_against(&class.namespace, priority);
            is_suitable.then_some(load.idlest_first(&class.namespace))
        };
        let accept = |worker| self.waits_for(class_no, worker);

        // The index does not know whose a reservation is, so `rank` also skips the class's own.
        let own = class
            .reserved
            .last()
            .filter(|own| own.up_to >= priority && accept(own.worker));
        let workers = &self.placer.workers;
        let idlest = workers.by_load.ranked(rank, accept);
        let candidates = workers.candidates.ranked(rank, accept);
        own.map(|own| own.worker)
            .into_iter()
            .chain(idlest.take(WORKERS_TRIED_MAX))
            .chain(candidates.take(WORKERS_TRIED_MAX))
            .map(|worker| Claim {
                class: class_no,
                worker,
            })
            .find(|claim| self.is_justified(&[*claim], capacity))
    }

    /// Among the namespace's reservations against all priorities, the one whose class has waited
    /// longest, as the claims that would protect its workers from other namespaces too.
    pub(super) fn oldest_reservation(&self, namespace: &Namespace) -> Vec<Claim> {
        let of_gang = self.gang_claims(namespace);
        let since = |claim: &Claim| self.placer.classes[claim.class].blocked_since;
        match self.oldest_protection(namespace) {
            Some(claim)
                if of_gang
                    .first()
                    .is_none_or(|gang| since(&claim) < since(gang)) =>
            {
                vec![claim]
            }
            _ => of_gang,
        }
    }

    fn oldest_protection(&self, namespace: &Namespace) -> Option<Claim> {
        let claim_of = |class: ClassNo| {
            let worker = self.placer.classes[class].protected_worker()?;
            self.waits_for(class, worker)
                .then_some(Claim { class, worker })
        };
        let oldest = self.best_startable(
            namespace,
            |class| class.protected_since,
            |class| claim_of(class).is_some(),
        );
        claim_of(oldest?)
    }

    /// Adds the claims for one attempt, of which there is at least one.
    pub(super) fn add_claims(&mut self, claims: &[Claim], capacity: ClusterCapacity) {
        if self.claims_exceed_share(claims, capacity) {
            let namespace = self.placer.classes[claims[0].class].namespace.clone();
            let now = self.log_time();
            self.placer
                .account_mut(&namespace)
                .over_share_since
                .get_or_insert(now);
        }
        self.placer.claims.extend(claims);
    }

    /// Whether other namespaces have to respect the claims for one attempt now.
    pub(super) fn is_justified(&self, claims: &[Claim], capacity: ClusterCapacity) -> bool {
        let namespace = &self.placer.classes[claims[0].class].namespace;
        if self.is_between_windows(namespace) && self.claims_exceed_share(claims, capacity) {
            return false;
        }
        claims
            .iter()
            .all(|claim| self.fits_beside_own_leases(*claim))
    }

    /// False for a namespace whose claims have not exceeded its fair share yet: its first window
    /// starts when they do.
    pub(super) fn is_between_windows(&self, namespace: &Namespace) -> bool {
        let since = self.placer.account(namespace).over_share_since;
        let has_rivals = self.placer.accounts.len() > 1;
        has_rivals && since.is_some_and(|since| !Window::at(since, self.log_time()).is_open)
    }

    /// Whether new claims keep CPUs idle and, together with the leases and the other claims of their
    /// namespace, exceed the fair share.
    fn claims_exceed_share(&self, claims: &[Claim], capacity: ClusterCapacity) -> bool {
        let is_busy = |claim: &Claim| self.workers.get(claim.worker).free_cpu_millis() == 0;
        if claims.iter().all(is_busy) {
            return false;
        }

        let namespace = &self.placer.classes[claims[0].class].namespace;
        let mut claimed = Allocation::default();
        for claim in claims.iter().chain(&self.placer.claims) {
            if self.placer.classes[claim.class].namespace == *namespace {
                claimed = claimed.plus(self.claimed_by(*claim));
            }
        }
        self.exceeds_fair_share(namespace, claimed, capacity)
    }

    /// The resources of a claim. An isolated trial claims all CPUs of its worker.
    fn claimed_by(&self, claim: Claim) -> Allocation {
        let class = &self.placer.classes[claim.class];
        let mut claimed = class.allocation();
        if class.is_isolated {
            claimed.cpu_millis = self.workers.get(claim.worker).cpu_millis.into();
        }
        claimed
    }

    /// Whether the trial would fit if only other namespaces made room.
    fn fits_beside_own_leases(&self, claim: Claim) -> bool {
        let class = &self.placer.classes[claim.class];
        let worker = self.workers.get(claim.worker);
        // The others would have to leave those CPUs free as well.
        if worker.overcommitted_millis.contains_key(&class.namespace) {
            return false;
        }

        let leases = self
            .leases_of(claim.worker)
            .filter_map(|fence| self.leases.live(fence));
        // A worker lists the leases that occupy resources (charged ones) before all that are only
        // queued on it; see `WorkerRow::charge_prefetched`.
        let running = leases.take_while(|lease| lease.is_charged);
        let separate = running
            .filter(|lease| lease.process.is_none())
            .map(|lease| (lease.class, lease.is_waiting));
        let shared = worker
            .processes
            .values()
            .map(|process| (process.class, false));

        let mut own = Vec::new();
        let mut own_cpu_millis = 0;
        for (other, is_waiting) in separate.chain(shared) {
            let other = &self.placer.classes[other];
            if other.namespace != class.namespace {
                continue;
            }
            own.push(other);
            if !is_waiting {
                own_cpu_millis += u64::from(other.cpu_millis());
            }
        }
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
            class.capacity_in(worker, name, free) > 0
        })
    }

    /// Requests a round for the time at which the next window opens or closes.
    pub(super) fn recheck_windows(&mut self, now: LogTime) {
        let starts = self
            .placer
            .accounts
            .values()
            .filter_map(|account| account.over_share_since);
        if let Some(change) = starts.map(|since| Window::at(since, now).until).min() {
            self.placer.recheck(change);
        }
    }

    /// The classes of other namespaces that have a claim on the worker.
    pub(super) fn claimants(
        &self,
        namespace: &Namespace,
        worker: WorkerNo,
    ) -> impl Iterator<Item = &SchedulingClass> {
        self.placer
            .claims
            .iter()
            .filter(move |claim| claim.worker == worker)
            .map(|claim| &self.placer.classes[claim.class])
            .filter(move |claimant| claimant.namespace != *namespace)
    }

    /// The number of trials of a class for which the claims of other namespaces leave room on a
    /// worker; `u64::MAX` if they have no claim on it.
    pub(crate) fn unclaimed_capacity(&self, class: &SchedulingClass, worker: WorkerNo) -> u64 {
        let claimants: Vec<_> = self.claimants(&class.namespace, worker).collect();
        if claimants.is_empty() {
            return u64::MAX;
        }
        class.capacity_beside(self.workers.get(worker), &claimants)
    }

    /// Whether a class has lost its last trial, its slot or its quota since it made its claim.
    pub(super) fn has_futile_claim(&self) -> bool {
        self.placer
            .claims
            .iter()
            .any(|claim| !self.is_startable(claim.class))
    }
}
