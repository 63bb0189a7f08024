//! Reports the settings, the resource usage and the queue lengths of each namespace.

use dagmar_types::collections::SortedMap;
use dagmar_types::namespace::{Namespace, NamespaceSettings};

use crate::placement::quota::Allocation;
use crate::state::SchedulerState;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamespaceStatus {
    pub namespace: Namespace,
    pub settings: NamespaceSettings,
    /// What its running steps have requested.
    pub used: Allocation,
    /// The runs that count towards its quota.
    pub runs: u64,
    /// The runs that wait for its quota.
    pub queued_runs: u64,
    /// The steps that are ready and have not started.
    pub waiting_steps: u64,
    /// The bytes that count towards the state limit.
    pub footprint: u64,
}

impl SchedulerState {
    /// All namespaces, by name.
    pub fn namespace_statuses(&self) -> Vec<NamespaceStatus> {
        let mut all = SortedMap::new();
        for (namespace, settings) in &self.namespaces.settings {
            let runs = self.runs.quotas.get(namespace);
            let status = NamespaceStatus {
                namespace: namespace.clone(),
                settings: settings.clone(),
                used: self.placer.account(namespace).used,
                runs: runs.map_or(0, |runs| runs.counted.len() as u64),
                queued_runs: runs.map_or(0, |runs| runs.queued.len() as u64),
                waiting_steps: 0,
                footprint: self.footprint(namespace),
            };
            all.insert(namespace, status);
        }

        for (class, queue) in &self.census.queues.classes {
            let class = &self.placer.classes[*class];
            let Some(status) = all.get_mut(&class.namespace) else {
                continue;
            };
            // The scheduler counts leases that are queued on a worker as used. To users they are
            // waiting.
            let prefetched = class.allocation().times(queue.prefetched);
            status.used = status.used.minus(prefetched);
            status.waiting_steps += queue.ready + queue.prefetched;
        }
        all.into_values().collect()
    }
}
