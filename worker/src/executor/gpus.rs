//! The GPUs of this worker: each belongs to one trial or one resident process at a time.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use dagmar_common::graph::{GPUS, Task, amount_of};
use dagmar_common::ids::Fence;
use dagmar_common::lease::{StartTrial, TenantId};
use dagmar_supervisor::sync::lock;
use dagmar_supervisor::variables::Variables;

use crate::resources::VISIBLE_GPUS;

/// The GPUs that tasks may use.
#[derive(Clone, Debug, Default)]
pub struct GpuOffer {
    /// Names as `CUDA_VISIBLE_DEVICES` takes them.
    pub names: Vec<String>,
    /// The value of that variable for tasks that ask for no GPU; None: not set.
    pub default_visible: Option<String>,
}

/// One tenant's entry in the table of who holds which GPUs, which all tenants of a worker share.
#[derive(Clone, Debug, Default)]
pub struct GpuClaims {
    table: Arc<Mutex<BTreeMap<TenantId, Vec<String>>>>,
    tenant: TenantId,
}

impl GpuClaims {
    pub fn of_tenant(&self, tenant: &TenantId) -> GpuClaims {
        GpuClaims {
            table: self.table.clone(),
            tenant: tenant.clone(),
        }
    }

    pub fn set(&self, names: Vec<String>) {
        lock(&self.table).insert(self.tenant.clone(), names);
    }

    /// Adds `count` of the `offered` GPUs that no tenant holds; None if there are too few.
    fn claim(&self, offered: &[String], count: usize) -> Option<Vec<String>> {
        let mut table = lock(&self.table);
        let is_free = |name: &&String| !table.values().flatten().any(|held| held == *name);
        let names: Vec<String> = offered
            .iter()
            .filter(is_free)
            .take(count)
            .cloned()
            .collect();
        if names.len() < count {
            return None;
        }

        table
            .entry(self.tenant.clone())
            .or_default()
            .extend(names.iter().cloned());
        Some(names)
    }
}

#[derive(Debug, Default)]
pub(super) struct GpuAllocator {
    offered: GpuOffer,
    holders: BTreeMap<Fence, Vec<String>>,
    /// The GPUs that resident processes keep between their trials, by process set.
    process_sets: BTreeMap<u64, Vec<String>>,
    claims: GpuClaims,
}

impl GpuAllocator {
    pub fn new(offered: GpuOffer, claims: GpuClaims) -> Self {
        GpuAllocator {
            offered,
            claims,
            ..GpuAllocator::default()
        }
    }

    /// Allocates the GPUs that a task requests. Returns false if too few are free: a stopping
    /// process may hold one slightly longer than its lease.
    pub fn allocate(&mut self, fence: Fence, task: &Task) -> bool {
        let count = usize::try_from(amount_of(&task.placement.amounts, GPUS)).unwrap_or(usize::MAX);
        if count == 0 {
            return true;
        }
        let Some(names) = self.claims.claim(&self.offered.names, count) else {
            return false;
        };
        self.holders.insert(fence, names);
        true
    }

    /// Tells the other tenants what this one holds.
    pub fn update_claims(&self) {
        let held = self
            .holders
            .values()
            .chain(self.process_sets.values())
            .flatten();
        self.claims.set(held.cloned().collect());
    }

    /// Like [`allocate`](Self::allocate), for a trial in a resident process, whose trials all get
    /// the same GPUs.
    pub fn allocate_in_process_set(&mut self, fence: Fence, task: &Task, process_set: u64) -> bool {
        if let Some(names) = self.process_sets.get(&process_set) {
            self.restore(fence, names.clone());
            return true;
        }
        let is_enough = self.allocate(fence, task);
        if is_enough {
            self.process_sets
                .insert(process_set, self.allocated_to(fence).to_vec());
        }
        is_enough
    }

    pub fn release_process_set(&mut self, process_set: u64) {
        if self.process_sets.remove(&process_set).is_some() {
            self.update_claims();
        }
    }

    /// Records the GPUs of a trial that an earlier daemon started.
    pub fn restore(&mut self, fence: Fence, names: Vec<String>) {
        if !names.is_empty() {
            self.holders.insert(fence, names);
        }
    }

    pub fn release(&mut self, fence: Fence) {
        if self.holders.remove(&fence).is_some() {
            self.update_claims();
        }
    }

    pub fn allocated_to(&self, fence: Fence) -> &[String] {
        self.holders.get(&fence).map_or(&[], Vec::as_slice)
    }

    /// Adds the variable that names the GPUs of a trial, unless its step sets that variable.
    pub fn add_variable(&self, start: &StartTrial, additions: &mut Variables) {
        let declared = &start.task.environment.env;
        if let Some(gpus) = self.visible_to(start.fence)
            && !declared.iter().any(|(name, _)| name == VISIBLE_GPUS)
        {
            additions.set(VISIBLE_GPUS, gpus.as_bytes());
        }
    }

    /// The value of `CUDA_VISIBLE_DEVICES` for a trial.
    fn visible_to(&self, fence: Fence) -> Option<String> {
        match self.allocated_to(fence) {
            [] => self.offered.default_visible.clone(),
            names => Some(names.join(",")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    #[test]
    fn each_gpu_belongs_to_one_trial() {
        let names = ["0", "1", "2"].map(str::to_owned).to_vec();
        let mut gpus = GpuAllocator::new(
            GpuOffer {
                names,
                default_visible: Some(String::new()),
            },
            GpuClaims::default(),
        );
        let allocate = |gpus: &mut GpuAllocator, fence, count| {
            let mut task = (*testing::start(fence, "true").task).clone();
            task.placement.amounts = vec![(GPUS.to_owned(), count)];
            gpus.allocate(Fence(fence), &task)
        };

        assert!(allocate(&mut gpus, 1, 2));
        assert!(!allocate(&mut gpus, 2, 2), "one is left");
        assert!(allocate(&mut gpus, 3, 1));
        assert!(allocate(&mut gpus, 4, 0));

        let visible = |gpus: &GpuAllocator, fence| gpus.visible_to(Fence(fence)).unwrap();
        assert_eq!(
            [1, 3, 4].map(|fence| visible(&gpus, fence)),
            ["0,1", "2", ""]
        );

        gpus.release(Fence(1));
        assert!(allocate(&mut gpus, 5, 1));
        assert_eq!(visible(&gpus, 5), "0");
    }
}
