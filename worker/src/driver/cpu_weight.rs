//! Keeps the CPU weight of a tenant equal to what its running trials have requested, so that the
//! kernel divides a busy host as the scheduler has (decision 0090).

use std::collections::HashMap;

use dagmar_common::ids::Fence;

use crate::cgroups::Cgroups;

/// The supervisor needs CPU time to start a trial, also while none runs.
const CPU_MILLIS_MIN: u64 = 1_000;

pub(super) struct CpuWeight {
    cgroups: Cgroups,
    /// The CPU request of each running trial, in thousandths of a CPU.
    running: HashMap<Fence, u32>,
    applied_millis: u64,
}

impl CpuWeight {
    pub fn of(cgroups: &Cgroups) -> Option<CpuWeight> {
        cgroups.has_cpu_weight().then(|| CpuWeight {
            cgroups: cgroups.clone(),
            running: HashMap::new(),
            applied_millis: 0,
        })
    }

    pub fn add(&mut self, fence: Fence, cpu_millis: u32) {
        self.running.insert(fence, cpu_millis);
    }

    pub fn remove(&mut self, fence: Fence) {
        self.running.remove(&fence);
    }

    /// Passes a changed weight to the kernel.
    pub fn apply(&mut self) {
        let requested: u64 = self.running.values().copied().map(u64::from).sum();
        let cpu_millis = requested.max(CPU_MILLIS_MIN);
        if cpu_millis == self.applied_millis {
            return;
        }
        self.applied_millis = cpu_millis;
        if let Err(error) = self.cgroups.set_cpu_weight(cpu_millis) {
            tracing::warn!("cannot set the CPU weight of a namespace: {error}");
        }
    }
}
