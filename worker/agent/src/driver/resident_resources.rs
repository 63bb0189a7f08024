//! Makes room for a trial whose memory, GPUs or other resources the idle resident processes of other
//! tenants may hold. It is bookkeeping only: tenants report what they hold, and are sent requests.
//!
//! Between trials, a resident process has no lease, so the coordinator considers its resources
//! free. If one holds 6 GB of a worker's 8 GB and another tenant (namespace) is leased 4 GB, the
//! new trial must wait until that process has exited.
//!
//! Idle fork servers have no lease either. They are killed at once, so no trial waits for them. The
//! tenants get equal parts of the memory that is left, and each keeps its servers within its part.

use std::collections::HashMap;
use std::sync::Arc;

use dagmar_types::collections::SortedMap;
use dagmar_types::graph::{GPU_SHARE, MEMORY, Task, amount_of};
use dagmar_types::ids::Fence;
use dagmar_types::lease::TenantId;

/// What the resident processes of a tenant hold without a lease.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Holdings {
    /// The resources of idle processes.
    pub(crate) idle: SortedMap<String, u64>,
    /// The IDs of the process sets (pools of resident processes) that were told to exit and have
    /// not done so yet, in ascending order.
    pub(crate) exiting: Vec<u64>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum LedgerRequest {
    ShrinkIdle {
        tenant: TenantId,
        resource: String,
        amount_max: u64,
    },
    Proceed {
        tenant: TenantId,
        fence: Fence,
    },
}

/// Tracks who holds the worker's resources, and which trials wait for them. The driver calls
/// [`Self::advance`] in each tick, and sends the resulting requests to the tenants.
#[derive(Default)]
pub(super) struct ResourceLedger {
    totals: Vec<(String, u64)>,
    /// The dispatched trials that hold resources besides CPUs.
    leased: HashMap<Fence, LeasedTrial>,
    holdings: SortedMap<TenantId, Holdings>,
    /// What each tenant was asked to shrink to, since it last reported its holdings.
    asked: SortedMap<TenantId, SortedMap<String, u64>>,
    waiting: SortedMap<Fence, Waiter>,
    /// Whether [`Self::memory_shares`] may have changed since its last call.
    has_changed: bool,
}

struct LeasedTrial {
    tenant: TenantId,
    task: Arc<Task>,
    /// Trials with `concurrency` share a process, which holds their resources once.
    process: Fence,
}

impl LeasedTrial {
    fn amount(&self, resource: &str) -> u64 {
        amount_of(&self.task.placement.amounts, resource)
    }
}

/// A trial waits in two phases: until the tenants have released enough idle processes, and then
/// until those processes have exited.
struct Waiter {
    tenant: TenantId,
    /// None in the first phase. In the second, the sets that were exiting when it began.
    awaited_process_sets: Option<Vec<u64>>,
}

impl ResourceLedger {
    pub fn new(totals: Vec<(String, u64)>) -> ResourceLedger {
        ResourceLedger {
            totals,
            ..ResourceLedger::default()
        }
    }

    /// Counts the resources of a dispatched trial as used. Returns whether it has any besides CPUs.
    pub fn lease(
        &mut self,
        tenant: &TenantId,
        fence: Fence,
        task: &Arc<Task>,
        process: Option<Fence>,
    ) -> bool {
        let holds_resources = !task.placement.amounts.is_empty();
        if holds_resources {
            self.has_changed = true;
            let trial = LeasedTrial {
                tenant: tenant.clone(),
                task: task.clone(),
                process: process.unwrap_or(fence),
            };
            self.leased.insert(fence, trial);
        }
        holds_resources
    }

    pub fn release(&mut self, fence: Fence) {
        self.has_changed |= self.leased.remove(&fence).is_some();
        self.waiting.remove(&fence);
    }

    pub fn wait(&mut self, tenant: TenantId, fence: Fence) {
        if self.leased.contains_key(&fence) {
            self.waiting.insert(
                fence,
                Waiter {
                    tenant,
                    awaited_process_sets: None,
                },
            );
        }
    }

    pub fn set_holdings(&mut self, tenant: TenantId, holdings: Holdings) {
        self.asked.remove(&tenant);
        self.holdings.insert(tenant, holdings);
        self.has_changed = true;
    }

    /// Call it when a tenant gets a trial after it has had no share of the memory.
    pub fn note_new_tenant(&mut self) {
        self.has_changed = true;
    }

    pub fn has_changed(&self) -> bool {
        self.has_changed
    }

    /// The memory of each of these tenants: what its trials and idle resident processes hold, and an
    /// equal part of what is free.
    pub fn memory_shares(&mut self, tenants: &[&TenantId]) -> SortedMap<TenantId, u64> {
        self.has_changed = false;
        let mut held = SortedMap::<&TenantId, u64>::new();
        for (tenant, holdings) in &self.holdings {
            held.insert(tenant, holdings.idle.get(MEMORY).copied().unwrap_or(0));
        }
        for trial in self.trial_of_each_process() {
            *held.entry(&trial.tenant).or_default() += trial.amount(MEMORY);
        }

        // A worker that does not know its memory sets no limit.
        let total = match amount_of(&self.totals, MEMORY) {
            0 => u64::MAX,
            total => total,
        };
        let free = total.saturating_sub(held.values().sum());
        let mut shares = SortedMap::new();
        for &tenant in tenants {
            let own = held.get(&tenant).copied().unwrap_or(0);
            shares.insert(tenant.clone(), own + free / tenants.len() as u64);
        }
        shares
    }

    fn trial_of_each_process(&self) -> impl Iterator<Item = &LeasedTrial> {
        let by_process = self.leased.values().map(|trial| (trial.process, trial));
        by_process.collect::<HashMap<_, _>>().into_values()
    }

    /// Whether a trial may be waiting for this tenant to free something.
    pub fn is_blocked_by(&self, tenant: &TenantId) -> bool {
        let has_exiting = self
            .holdings
            .get(tenant)
            .is_some_and(|held| !held.exiting.is_empty());
        !self.waiting.is_empty() && (has_exiting || self.asked.contains_key(tenant))
    }

    /// The requests that follow from the changes since the last call.
    pub fn advance(&mut self) -> Vec<LedgerRequest> {
        let mut requests = Vec::new();
        for (fence, mut waiter) in std::mem::take(&mut self.waiting) {
            if waiter.awaited_process_sets.is_none() && self.make_room(fence, &mut requests) {
                waiter.awaited_process_sets =
                    Some(self.exiting_in_other_tenants(&waiter.tenant).collect());
            }
            if self.must_wait(&waiter) {
                self.waiting.insert(fence, waiter);
            } else {
                requests.push(LedgerRequest::Proceed {
                    tenant: waiter.tenant,
                    fence,
                });
            }
        }
        requests
    }

    fn must_wait(&self, waiter: &Waiter) -> bool {
        let Some(awaited) = &waiter.awaited_process_sets else {
            return true;
        };
        self.exiting_in_other_tenants(&waiter.tenant)
            .any(|set| awaited.contains(&set))
    }

    /// Returns whether there is enough of each resource of this trial for all dispatched trials and
    /// idle processes together. For resources that are short, it adds to `requests`.
    fn make_room(&mut self, fence: Fence, requests: &mut Vec<LedgerRequest>) -> bool {
        let Some(task) = self.leased.get(&fence).map(|trial| trial.task.clone()) else {
            return true;
        };
        let mut has_room = true;
        for (resource, _) in &task.placement.amounts {
            // The total does not tell whether a share fits on one GPU.
            // `TrialRunner::yield_idle_gpus` handles that case.
            if resource != GPU_SHARE {
                has_room &= self.shrink_idle(resource, requests);
            }
        }
        has_room
    }

    /// Returns whether the idle processes leave enough of a resource. If not, asks the tenant whose
    /// idle processes hold the most to release the excess.
    fn shrink_idle(&mut self, resource: &str, requests: &mut Vec<LedgerRequest>) -> bool {
        let leased = self
            .trial_of_each_process()
            .map(|trial| trial.amount(resource));
        let spare = leased.fold(amount_of(&self.totals, resource), u64::saturating_sub);
        let holders = self.holdings.iter().filter_map(|(tenant, holdings)| {
            holdings.idle.get(resource).map(|amount| (tenant, *amount))
        });
        let idle = holders
            .clone()
            .map(|(_, amount)| amount)
            .fold(0, u64::saturating_add);
        let excess = idle.saturating_sub(spare);
        if excess == 0 {
            return true;
        }

        if let Some((tenant, amount)) = holders.max_by_key(|(_, amount)| *amount) {
            let amount_max = amount.saturating_sub(excess);
            let asked = self.asked.entry(tenant.clone()).or_default();
            // This runs at every tick. Repeat a request only if it has become stricter.
            if asked
                .get(resource)
                .is_none_or(|earlier| amount_max < *earlier)
            {
                asked.insert(resource.to_owned(), amount_max);
                requests.push(LedgerRequest::ShrinkIdle {
                    tenant: tenant.clone(),
                    resource: resource.to_owned(),
                    amount_max,
                });
            }
        }
        false
    }

    /// The exiting process sets of all other tenants. A tenant's supervisor waits for its own sets.
    fn exiting_in_other_tenants(&self, tenant: &TenantId) -> impl Iterator<Item = u64> {
        let others = self
            .holdings
            .iter()
            .filter(move |(other, _)| *other != tenant);
        others.flat_map(|(_, holdings)| holdings.exiting.iter().copied())
    }
}

#[cfg(test)]
mod tests {
    use dagmar_types::graph::GPUS;

    use super::*;

    fn tenant(name: &str) -> TenantId {
        TenantId::Confined(name.parse().unwrap())
    }

    fn holdings(idle_gpus: u64, exiting: &[u64]) -> Holdings {
        Holdings {
            idle: [(GPUS.to_owned(), idle_gpus)].into(),
            exiting: exiting.to_vec(),
        }
    }

    fn wait_for_gpus(room: &mut ResourceLedger, fence: Fence, count: u64) {
        let mut task = Task::default();
        task.placement.amounts = vec![(GPUS.to_owned(), count)];
        room.lease(&tenant("ml"), fence, &Arc::new(task), None);
        room.wait(tenant("ml"), fence);
    }

    #[test]
    fn tenants_keep_their_memory_and_divide_the_rest() {
        let mut ledger = ResourceLedger::new(vec![(MEMORY.to_owned(), 100)]);
        let [etl, ml] = ["etl", "ml"].map(tenant);
        let mut task = Task::default();
        task.placement.amounts = vec![(MEMORY.to_owned(), 40)];
        let task = Arc::new(task);
        for fence in [Fence(1), Fence(2)] {
            ledger.lease(&ml, fence, &task, Some(Fence(1)));
        }
        let resident = Holdings {
            idle: [(MEMORY.to_owned(), 10)].into(),
            exiting: Vec::new(),
        };
        ledger.set_holdings(etl.clone(), resident);

        let shares = ledger.memory_shares(&[&etl, &ml]);
        assert_eq!(Vec::from_iter(shares.values().copied()), [35, 65]);
    }

    #[test]
    fn a_trial_proceeds_when_the_idle_processes_in_its_way_have_exited() {
        let mut room = ResourceLedger::new(vec![(GPUS.to_owned(), 4)]);
        room.set_holdings(tenant("etl"), holdings(3, &[]));
        let proceed = |fence| {
            [LedgerRequest::Proceed {
                tenant: tenant("ml"),
                fence,
            }]
        };

        wait_for_gpus(&mut room, Fence(1), 1);
        assert_eq!(room.advance(), proceed(Fence(1)));

        wait_for_gpus(&mut room, Fence(2), 2);
        let resource = GPUS.to_owned();
        let shrink = LedgerRequest::ShrinkIdle {
            tenant: tenant("etl"),
            resource,
            amount_max: 1,
        };
        assert_eq!(room.advance(), [shrink]);
        assert_eq!(
            room.advance(),
            [],
            "a tenant that does not answer is asked once"
        );
        assert!(room.is_blocked_by(&tenant("etl")));

        room.set_holdings(tenant("etl"), holdings(1, &[7]));
        assert_eq!(room.advance(), []);
        room.set_holdings(tenant("etl"), holdings(0, &[8]));
        assert_eq!(room.advance(), proceed(Fence(2)));
        assert!(!room.is_blocked_by(&tenant("etl")));
    }
}
