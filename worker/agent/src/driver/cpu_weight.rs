//! Keeps the cgroup CPU weight of a namespace equal to the CPUs that its running steps requested.
//!
//! The kernel then divides a busy host in the same way as the scheduler. The thread of the
//! namespace adds and removes trials as they start and end, and calls [`CpuWeight::apply`].

use std::collections::HashMap;

use dagmar_environment::host::cgroups::Cgroups;
use dagmar_types::ids::Fence;

/// The supervisor needs CPU time to start a trial, also while none runs.
const CPU_MILLIS_MIN: u64 = 1_000;

pub(super) struct CpuWeight {
    cgroups: Cgroups,
    /// The CPU request of each running trial, in thousandths of a CPU.
    running: HashMap<Fence, u32>,
    applied_millis: Option<u64>,
}

impl CpuWeight {
    pub fn of(cgroups: &Cgroups) -> Option<CpuWeight> {
        cgroups.has_cpu_weight().then(|| CpuWeight {
            cgroups: cgroups.clone(),
            running: HashMap::new(),
            applied_millis: None,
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
        if self.applied_millis == Some(cpu_millis) {
            return;
        }
        self.applied_millis = Some(cpu_millis);
        if let Err(error) = self.cgroups.set_cpu_weight(cpu_millis) {
            tracing::warn!("cannot set the CPU weight of a namespace: {error}");
        }
    }
}
