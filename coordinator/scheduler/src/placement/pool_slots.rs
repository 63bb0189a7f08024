//! Pools and mutexes: each lease of a pooled class holds one slot.
//!
//! A pool limits how many trials of a namespace run at once across its runs and workers, for
//! example to protect a database. A mutex is a pool of size 1 that needs no definition.

use dagmar_interpreter::state::class::ClassNo;
use dagmar_state_types::per_namespace::PerNamespace;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::Fence;
use dagmar_types::namespace::Namespace;
use dagmar_types::pool::PoolId;
use dagmar_types::time::LogTime;

use super::pool_rates::{PoolDeadlines, RateLimit};
use super::wait_graph::StepNeed;
use super::{Placer, SchedulingClass};

#[derive(Clone, Debug, Default)]
pub struct Pools {
    /// The pools that are defined, by name.
    pub(crate) sizes: PerNamespace<SortedMap<String, u32>>,
    /// Only pools and mutexes in which a slot is taken.
    pub(crate) usage: PerNamespace<SortedMap<PoolId, PoolUsage>>,
    /// The worker enforces the pools, because other coordinators share them.
    pub(crate) are_external: bool,
    /// The slots of such pools that other runs hold, as far as `local_pools` has been told.
    pub(crate) used_by_other_runs: SortedMap<PoolId, u32>,
    /// The needs that cannot be met because of waiting steps in other local runs, with the names of
    /// some of those steps.
    pub(crate) kept_by_other_runs: SortedMap<StepNeed, Vec<String>>,
    pub(crate) rates: PerNamespace<SortedMap<PoolId, RateLimit>>,
    /// For each pool whose rate allows no lease at the moment, the time at which it does.
    pub(crate) next_leases: PoolDeadlines,
    /// For each pool with trials at the start barrier, the time at which the next may pass.
    pub(crate) next_starts: PoolDeadlines,
    /// When the slots of lost trials become free. Derived from `usage`.
    pub(crate) releases: SortedSet<SlotRelease>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SlotRelease {
    at: LogTime,
    namespace: Namespace,
    pool: PoolId,
}

#[derive(Clone, Debug, Default)]
pub struct PoolUsage {
    pub(crate) leases: SortedSet<Fence>,
    /// For each lost exclusive trial, the time by which its process has stopped.
    pub(crate) lost_until: Vec<LogTime>,
    /// The size has changed since a slot was last taken, so more slots than that may be in use.
    pub(crate) was_resized: bool,
    /// The leases that are prepared, and wait until the rate of the pool lets them start.
    pub(crate) at_barrier: SortedSet<Fence>,
}

impl PoolUsage {
    pub fn used(&self) -> u32 {
        (self.leases.len() + self.lost_until.len()) as u32
    }
}

impl Pools {
    /// None if the pool is not defined.
    pub fn size(&self, namespace: &Namespace, pool: &PoolId) -> Option<u32> {
        if pool.is_mutex {
            Some(1)
        } else {
            self.sizes[namespace].get(&pool.name).copied()
        }
    }

    /// The number of slots that the scheduler may hand out. A pool that is not defined here has no
    /// slots, unless the worker enforces the pools.
    pub fn limit(&self, namespace: &Namespace, pool: &PoolId) -> u32 {
        self.size(namespace, pool)
            .unwrap_or(if self.are_external { u32::MAX } else { 0 })
    }

    pub fn used(&self, namespace: &Namespace, pool: &PoolId) -> u32 {
        self.usage[namespace].get(pool).map_or(0, PoolUsage::used)
    }

    pub fn free_slots(&self, namespace: &Namespace, pool: &PoolId) -> u32 {
        self.limit(namespace, pool)
            .saturating_sub(self.used(namespace, pool))
            .saturating_sub(self.used_elsewhere(pool))
    }

    pub fn used_elsewhere(&self, pool: &PoolId) -> u32 {
        self.used_by_other_runs.get(pool).copied().unwrap_or(0)
    }

    /// When the next slot of a lost trial becomes free.
    pub fn next_release(&self) -> Option<LogTime> {
        self.releases.first().map(|release| release.at)
    }

    /// Derives `releases`.
    pub(super) fn list_releases(&self) -> SortedSet<SlotRelease> {
        let mut releases = SortedSet::new();
        for (namespace, pools) in self.usage.iter() {
            for (pool, usage) in pools {
                releases.extend(usage.lost_until.iter().map(|at| SlotRelease {
                    at: *at,
                    namespace: namespace.clone(),
                    pool: pool.clone(),
                }));
            }
        }
        releases
    }

    pub fn remove_namespace(&mut self, namespace: &Namespace) {
        for pool in self.rates[namespace].keys() {
            let key = (namespace.clone(), pool.clone());
            self.next_leases.remove(&key);
            self.next_starts.remove(&key);
        }
        self.rates.remove(namespace);
        self.sizes.remove(namespace);
        self.usage.remove(namespace);
        self.releases
            .retain(|release| release.namespace != *namespace);
    }
}

impl Placer {
    /// True if the class has no pool, or its pool has a free slot.
    pub fn has_slot(&self, class: ClassNo) -> bool {
        let SchedulingClass {
            namespace, pool, ..
        } = &self.classes[class];
        pool.as_ref()
            .is_none_or(|pool| self.pools.free_slots(namespace, pool) > 0)
    }

    pub fn take_slot(&mut self, class: ClassNo, fence: Fence) {
        if let Some((namespace, pool)) = self.pool_of(class) {
            self.change_usage(&namespace, &pool, |usage| {
                usage.leases.insert(fence);
                usage.was_resized = false;
            });
        }
    }

    /// Keeps the slot of a lost exclusive trial until its process has certainly stopped.
    pub fn keep_slot_until(&mut self, class: ClassNo, until: LogTime) {
        if let Some((namespace, pool)) = self.pool_of(class) {
            let limit = self.pools.limit(&namespace, &pool);
            self.change_usage(&namespace, &pool, |usage| {
                // If the lost lease was the last one, the record of a resize has gone with it.
                usage.was_resized |= limit == 0;
                usage.lost_until.push(until);
            });
            self.pools.releases.insert(SlotRelease {
                at: until,
                namespace,
                pool,
            });
        }
    }

    pub fn release_slot(&mut self, class: ClassNo, fence: Fence) {
        if let Some((namespace, pool)) = self.pool_of(class) {
            self.change_usage(&namespace, &pool, |usage| {
                usage.leases.remove(&fence);
                usage.at_barrier.remove(&fence);
            });
        }
    }

    /// Hands the slot of one lease, if it has one, to another rank of the same attempt.
    pub fn pass_slot(&mut self, class: ClassNo, from: Fence, to: Fence) {
        if let Some((namespace, pool)) = self.pool_of(class) {
            self.change_usage(&namespace, &pool, |usage| {
                if usage.leases.remove(&from) {
                    usage.leases.insert(to);
                }
            });
        }
    }

    /// Frees the slots of lost trials whose time has passed.
    pub fn expire_slots(&mut self, now: LogTime) {
        while self.pools.next_release().is_some_and(|at| at <= now)
            && let Some(release) = self.pools.releases.pop_first()
        {
            self.change_usage(&release.namespace, &release.pool, |usage| {
                usage.lost_until.retain(|until| *until > now);
            });
        }
    }

    /// Leaves the pools that are not defined here to the worker.
    pub fn make_pools_external(&mut self) {
        self.pools.are_external = true;
        self.changed_classes
            .extend(self.waiting.by_pool.values().flatten());
    }

    /// Defines or resizes a pool, or removes it (None). Trials keep the slots that they hold.
    pub fn set_pool(&mut self, namespace: &Namespace, name: String, size: Option<u32>) {
        let pool = PoolId::pool(&name);
        match size {
            Some(size) => self.pools.sizes[namespace].insert(name, size),
            None => self.pools.sizes[namespace].remove(&name),
        };
        if let Some(usage) = self.pools.usage[namespace].get_mut(&pool) {
            usage.was_resized = true;
        }
        self.note_pool_change(namespace, &pool);
    }

    pub fn has_pool(&self, namespace: &Namespace, name: &str) -> bool {
        self.pools.sizes[namespace].contains_key(name)
    }

    pub(super) fn pool_of(&self, class: ClassNo) -> Option<(Namespace, PoolId)> {
        let class = &self.classes[class];
        let pool = class.pool.clone()?;
        Some((class.namespace.clone(), pool))
    }

    fn change_usage(
        &mut self,
        namespace: &Namespace,
        pool: &PoolId,
        change: impl FnOnce(&mut PoolUsage),
    ) {
        let was_full = self.pools.free_slots(namespace, pool) == 0;
        let pools = &mut self.pools.usage[namespace];
        let usage = pools.entry(pool.clone()).or_default();
        change(usage);
        if usage.used() == 0 {
            pools.remove(pool);
        }

        let is_full = self.pools.free_slots(namespace, pool) == 0;
        if is_full != was_full {
            self.note_pool_change(namespace, pool);
        }
    }

    /// Makes the scheduler check whether the classes that wait for a pool have a slot.
    pub(super) fn note_pool_change(&mut self, namespace: &Namespace, pool: &PoolId) {
        if let Some(classes) = self.waiting.by_pool.get(&(namespace.clone(), pool.clone())) {
            self.changed_classes.extend(classes);
        }
    }
}
