//! Pools and mutexes: each lease of a pooled class holds one slot.
//!
//! A pool limits how many trials of a namespace run at once across its runs and workers, for
//! example to protect a database. A mutex is a pool of size 1 that needs no definition.

use std::collections::{BTreeMap, BTreeSet};

use dagmar_common::ids::Fence;
use dagmar_common::namespace::Namespace;
use dagmar_common::pool::PoolId;
use dagmar_common::time::LogTime;

use super::{ClassNo, Scheduler, SchedulingClass};
use crate::state::per_namespace::PerNamespace;

#[derive(Clone, Debug, Default)]
pub(crate) struct Pools {
    /// The pools that are defined, by name.
    pub sizes: PerNamespace<BTreeMap<String, u32>>,
    /// Only pools and mutexes in which a slot is taken.
    pub usage: PerNamespace<BTreeMap<PoolId, PoolUsage>>,
    /// The worker enforces the pools, because other coordinators share them.
    pub are_external: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct PoolUsage {
    pub leases: BTreeSet<Fence>,
    /// For each lost exclusive trial, the time by which its process has stopped.
    pub lost_until: Vec<LogTime>,
    /// The size has changed since a slot was last taken, so more slots than that may be in use.
    pub was_resized: bool,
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
    }

    /// When the next slot of a lost trial becomes free.
    pub fn next_release(&self) -> Option<LogTime> {
        self.usage
            .values()
            .flat_map(BTreeMap::values)
            .flat_map(|usage| &usage.lost_until)
            .min()
            .copied()
    }
}

impl Scheduler {
    /// True if the class has no pool, or its pool has a free slot.
    pub fn has_slot(&self, class: ClassNo) -> bool {
        let SchedulingClass {
            namespace, pool, ..
        } = &self.classes[class];
        pool.as_ref()
            .is_none_or(|pool| self.pools.free_slots(namespace, pool) > 0)
    }

    pub fn take_slot(&mut self, class: ClassNo, fence: Fence) {
        if let Some(usage) = self.usage_of(class) {
            usage.leases.insert(fence);
            usage.was_resized = false;
        }
    }

    /// Keeps the slot of a lost exclusive trial until its process has certainly stopped.
    pub fn keep_slot_until(&mut self, class: ClassNo, until: LogTime) {
        if let Some(usage) = self.usage_of(class) {
            usage.lost_until.push(until);
        }
    }

    pub fn release_slot(&mut self, class: ClassNo, fence: Fence) {
        let Some(pool) = self.classes[class].pool.clone() else {
            return;
        };
        let namespace = &self.classes[class].namespace.clone();
        if let Some(usage) = self.pools.usage[namespace].get_mut(&pool) {
            usage.leases.remove(&fence);
        }
        self.rescan(namespace, &pool);
    }

    /// Frees the slots of lost trials whose time has passed, and forgets unused pools.
    pub fn expire_slots(&mut self, now: LogTime) {
        let mut freed = Vec::new();
        for (namespace, pools) in self.pools.usage.iter_mut() {
            for (pool, usage) in pools.iter_mut() {
                let used_before = usage.used();
                usage.lost_until.retain(|until| *until > now);
                if usage.used() < used_before {
                    freed.push((namespace.clone(), pool.clone()));
                }
            }
            pools.retain(|_, usage| usage.used() > 0);
        }
        for (namespace, pool) in freed.iter() {
            self.rescan(namespace, pool);
        }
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
        self.rescan(namespace, &pool);
    }

    pub fn has_pool(&self, namespace: &Namespace, name: &str) -> bool {
        self.pools.sizes[namespace].contains_key(name)
    }

    fn usage_of(&mut self, class: ClassNo) -> Option<&mut PoolUsage> {
        let class = &self.classes[class];
        let pool = class.pool.clone()?;
        Some(self.pools.usage[&class.namespace].entry(pool).or_default())
    }

    /// Makes the classes of a pool search all workers again, because they have missed the workers
    /// that became free while the pool was full.
    fn rescan(&mut self, namespace: &Namespace, pool: &PoolId) {
        let classes = self
            .classes
            .iter_mut()
            .filter(|class| class.pool.as_ref() == Some(pool) && class.namespace == *namespace);
        for class in classes {
            class.needs_full_scan = true;
        }
    }
}
