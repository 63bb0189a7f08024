//! The workers that the cluster counts on, and the log of their comings and goings.

use std::collections::BTreeMap;
use std::sync::Arc;

use dagmar_common::error::escape_invisible;
use dagmar_common::ids::WorkerId;
use dagmar_coordinator_core::query::WorkerView;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkerStatus {
    pub id: WorkerId,
    pub name: Arc<str>,
    pub condition: WorkerCondition,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WorkerCondition {
    Connected,
    Unhealthy(String),
    Disconnected,
    Lost,
}

impl WorkerStatus {
    /// None for a worker that has left on purpose: it was removed, was drained, or has retired.
    pub fn of(worker: WorkerView<'_>) -> Option<WorkerStatus> {
        // A worker retires by advertising no CPUs.
        let has_retired = worker.cpu_millis == 0;
        let is_leaving = worker.is_draining || has_retired;
        let condition = match (worker.ready_session, worker.unhealthy_reason) {
            _ if worker.is_removed => return None,
            _ if worker.is_lost => WorkerCondition::Lost,
            (None, _) if is_leaving && worker.leases == 0 => return None,
            (None, _) => WorkerCondition::Disconnected,
            (Some(_), Some(reason)) => WorkerCondition::Unhealthy(escape_invisible(reason)),
            (Some(_), None) => WorkerCondition::Connected,
        };

        Some(WorkerStatus {
            id: worker.id,
            name: worker.name.clone(),
            condition,
        })
    }
}

impl WorkerCondition {
    pub const LABELS: [&str; 4] = ["connected", "unhealthy", "disconnected", "lost"];

    pub fn label(&self) -> &'static str {
        match self {
            WorkerCondition::Connected => "connected",
            WorkerCondition::Unhealthy(_) => "unhealthy",
            WorkerCondition::Disconnected => "disconnected",
            WorkerCondition::Lost => "lost",
        }
    }
}

#[derive(Default)]
pub struct WorkerLog {
    known: BTreeMap<WorkerId, WorkerCondition>,
}

impl WorkerLog {
    /// Logs changed conditions. Followers only record them, so a new leader logs only what is new.
    pub fn update(&mut self, workers: &[WorkerStatus], is_leader: bool) {
        let current = workers
            .iter()
            .map(|worker| (worker.id, worker.condition.clone()));
        let previous = std::mem::replace(&mut self.known, current.collect());
        for WorkerStatus {
            id,
            name,
            condition,
        } in workers
        {
            if !is_leader || previous.get(id) == Some(condition) {
                continue;
            }
            let worker = &**name;
            match condition {
                WorkerCondition::Connected => tracing::info!(worker, "worker is ready"),
                WorkerCondition::Unhealthy(reason) => {
                    tracing::warn!(worker, "worker is unhealthy: {reason}");
                }
                WorkerCondition::Disconnected => {
                    tracing::warn!(
                        worker,
                        "worker is disconnected; its steps may still be running"
                    );
                }
                WorkerCondition::Lost => {
                    tracing::warn!(worker, "worker is lost; its steps are rescheduled");
                }
            }
        }
    }
}
