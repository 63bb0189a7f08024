//! Fair share: which namespace gets the next lease.
//!
//! A namespace's share is the largest fraction that it holds of any resource, divided by its
//! weight. The next lease goes to a namespace that is less than one step ahead of every other.
//! Among those, it goes to the one with the smallest `lead`: its share summed over the time in
//! which others waited.
//!
//! For example, take two namespaces of equal weight. With 100 CPUs, the first rule gives each of
//! them 50 at every moment. With a single CPU, the second rule gives each half of the time.
//! Changing the constants below needs a new rule level.

use dagmar_interpreter::state::class::ClassNo;
use dagmar_types::ids::Fence;
use dagmar_types::namespace::Namespace;
use dagmar_types::time::{LogTime, Span};

use super::Placer;
use super::quota::{Allocation, QuotaResource};
use crate::state::SchedulerState;

/// The share of a namespace of weight 1 that holds all of a resource.
const WHOLE_SHARE: u128 = 1 << 48;
/// A lead stops growing once it equals the namespace's current share held for this long.
const HISTORY: Span = Span::from_secs(3_600);
/// Replaces [`HISTORY`] while a namespace is within its fair share. Such a namespace takes nothing
/// that is due to others, so its lead only has to let them go next.
const HISTORY_WITHIN_SHARE: Span = Span::from_secs(5);

/// What a namespace holds, and has held. Only namespaces with leases or ready trials have one, so
/// a namespace that was idle has neither credit nor debt.
#[derive(Clone, Copy, Debug, Default)]
pub struct Account {
    /// What its live leases have requested, including prefetched ones.
    pub(crate) used: Allocation,
    /// The part of `used` that belongs to steps that wait for other steps.
    pub(crate) kept_by_waiting: Allocation,
    pub(crate) leases: u64,
    /// The namespace's share, summed over the microseconds in which another namespace waited.
    pub(crate) lead: u128,
    /// By how much the lead grows in each microsecond.
    pub(crate) lead_rate: u128,
    /// The lead stops growing here.
    pub(crate) lead_limit: u128,
    /// When the namespace first claimed more than its fair share. The windows in `claims` are
    /// counted from this time. It is reset by `restart_windows`, and when no trial waits.
    pub(crate) over_share_since: Option<LogTime>,
    /// The fence of the namespace's latest lease.
    pub(crate) last_fence: u64,
    /// The class for one of whose trials quota is set aside.
    pub(crate) quota_reserved_for: Option<ClassNo>,
}

/// What the connected workers offer.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ClusterCapacity {
    resources: Allocation,
    /// The number of leases that the workers can hold. It is shared like a resource, because steps
    /// that request very little reach this limit first.
    leases: u64,
    /// The share of each active namespace if all of them used all they could.
    fair_share: u128,
}

/// The share of a namespace now, and once its next step has started.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Standing {
    share: u128,
    next_share: u128,
}

impl Placer {
    pub fn account(&self, namespace: &Namespace) -> Account {
        self.accounts.get(namespace).copied().unwrap_or_default()
    }

    pub(super) fn account_mut(&mut self, namespace: &Namespace) -> &mut Account {
        self.accounts.entry(namespace.clone()).or_default()
    }

    /// Counts a live lease in its pool and its namespace.
    pub fn add_lease(&mut self, class: ClassNo, fence: Fence, added: Allocation) {
        self.take_slot(class, fence);
        let class = &self.classes[class];
        let account = self.accounts.entry(class.namespace.clone()).or_default();
        account.used = account.used.plus(added);
        account.leases += 1;
        account.last_fence = fence.0;
    }

    pub fn remove_lease(&mut self, class: ClassNo, fence: Fence, freed: Allocation) {
        self.release_slot(class, fence);
        let class = &self.classes[class];
        if let Some(account) = self.accounts.get_mut(&class.namespace) {
            account.used = account.used.minus(freed);
            account.leases -= 1;
        }
    }

    /// Opens and closes accounts, and adds the time since the last entry to their leads.
    pub(super) fn update_accounts(&mut self, now: LogTime) {
        let waiting = &self.waiting.by_namespace;
        let elapsed = u128::from(now.0 - self.accounted_until.0);
        self.accounted_until = now;
        for (namespace, account) in &mut self.accounts {
            let room = account.lead_limit.saturating_sub(account.lead);
            account.lead += account.lead_rate.saturating_mul(elapsed).min(room);
            // `set_lead_rates` sets the next rate at the end of the round.
            account.lead_rate = 0;
            if !waiting.contains_key(namespace) {
                account.quota_reserved_for = None;
                account.over_share_since = None;
            }
        }

        self.accounts
            .retain(|namespace, account| account.leases > 0 || waiting.contains_key(namespace));
        for namespace in waiting.keys() {
            self.accounts.entry(namespace.clone()).or_default();
        }
    }

    /// The position of the contender whose turn it is.
    pub(super) fn next_turn<'a>(
        &self,
        contenders: impl Iterator<Item = (&'a Namespace, Standing)> + Clone,
    ) -> Option<usize> {
        // The lowest share that anyone would have after one more step. A namespace that has that
        // much already is a whole step ahead, and has to wait.
        let level = contenders
            .clone()
            .map(|(_, standing)| standing.next_share)
            .min()?;
        let eligible = contenders
            .enumerate()
            .filter(|(_, (_, standing))| standing.share < level);
        let first = eligible.min_by_key(|(_, (namespace, _))| {
            let account = self.account(namespace);
            // Fences increase, so a tie goes to the namespace that was served least recently.
            (account.lead, account.last_fence)
        });
        first.map(|(index, _)| index)
    }

    /// Subtracts the smallest lead of the contenders from all their leads. A new account has a lead
    /// of 0, so it then starts level with the contender that is furthest behind.
    pub(super) fn rebase_leads<'a>(
        &mut self,
        contenders: impl Iterator<Item = &'a Namespace> + Clone,
    ) {
        let smallest = contenders
            .clone()
            .map(|namespace| self.account(namespace).lead)
            .min()
            .unwrap_or(0);
        for namespace in contenders {
            self.account_mut(namespace).lead -= smallest;
        }
    }
}

impl SchedulerState {
    pub(super) fn cluster_capacity(&self) -> ClusterCapacity {
        let weights = self
            .placer
            .accounts
            .keys()
            .map(|other| u128::from(self.namespaces.weight(other)));
        let fair_share = WHOLE_SHARE / weights.sum::<u128>().max(1);
        let mut capacity = ClusterCapacity {
            fair_share,
            ..ClusterCapacity::default()
        };
        if let Some(all) = self.placer.workers.by_size.summary() {
            capacity.leases = all.connected * u64::from(self.ruleset.worker_leases);
            capacity.resources = all.connected_resources;
        }
        capacity
    }

    /// The share of a namespace before and after `next_step`. Both include the `claimed` resources.
    pub(super) fn standing(
        &self,
        namespace: &Namespace,
        claimed: Allocation,
        next_step: Allocation,
        capacity: ClusterCapacity,
    ) -> Standing {
        let Account { used, leases, .. } = self.placer.account(namespace);
        let used = used.plus(claimed);
        let share = self.share(namespace, used, leases, capacity);
        let next_share = self.share(namespace, used.plus(next_step), leases + 1, capacity);
        Standing {
            share,
            // Strictly greater than `share`, or `next_turn` might find nobody eligible.
            next_share: next_share.max(share + 1),
        }
    }

    pub(super) fn exceeds_fair_share(
        &self,
        namespace: &Namespace,
        claimed: Allocation,
        capacity: ClusterCapacity,
    ) -> bool {
        let Account { used, leases, .. } = self.placer.account(namespace);
        self.share(namespace, used.plus(claimed), leases, capacity) > capacity.fair_share
    }

    /// Makes the lead of each namespace grow until the next entry if another one waits.
    pub(super) fn set_lead_rates(&mut self, waiting: &[Namespace], capacity: ClusterCapacity) {
        let mut blocked = Vec::new();
        for namespace in waiting {
            let first_startable =
                |state: &SchedulerState| state.best_startable(namespace, |_| Some(()), |_| true);
            // With two blocked namespaces, every namespace has another one that waits.
            if blocked.len() < 2 && self.find_with_worker(first_startable).is_some() {
                blocked.push(namespace);
            }
        }

        // The accounts are moved out only for the borrow checker; `share` does not read them.
        let mut accounts = std::mem::take(&mut self.placer.accounts);
        for (namespace, account) in &mut accounts {
            if blocked.iter().any(|other| *other != namespace) {
                account.lead_rate = self.share(namespace, account.used, account.leases, capacity);
                let history = if account.lead_rate > capacity.fair_share {
                    HISTORY
                } else {
                    HISTORY_WITHIN_SHARE
                };
                account.lead_limit = account.lead_rate.saturating_mul(history.0.into());
            }
        }
        self.placer.accounts = accounts;
    }

    fn share(
        &self,
        namespace: &Namespace,
        used: Allocation,
        leases: u64,
        capacity: ClusterCapacity,
    ) -> u128 {
        let fractions = QuotaResource::ALL
            .map(|resource| fraction(used.of(resource), capacity.resources.of(resource)));
        let dominant = fractions
            .into_iter()
            .fold(fraction(leases, capacity.leases), u128::max);
        dominant / u128::from(self.namespaces.weight(namespace))
    }
}

/// `part / whole`, scaled to [`WHOLE_SHARE`]; 0 for a resource that no worker has.
fn fraction(part: u64, whole: u64) -> u128 {
    (u128::from(part) * WHOLE_SHARE)
        .checked_div(whole.into())
        .unwrap_or(0)
}
