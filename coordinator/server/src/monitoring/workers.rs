//! Reads the conditions of workers (connected, unhealthy, lost and so on) from the replicated
//! state. The health checks and gauges report samples of them, and the leader logs their changes.

use std::sync::Arc;

use dagmar_raft_io::handle::ROWS_PER_READ;
use dagmar_scheduler::query::{ConditionChange, WorkerCondition};
use dagmar_state_machine::State;
use dagmar_types::error::escape_invisible;
use dagmar_types::ids::WorkerNo;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkerStatus {
    pub(crate) name: Arc<str>,
    pub(crate) condition: WorkerCondition,
    /// The fault that the worker last reported; empty if there is none.
    pub(crate) unhealthy_reason: String,
}

impl WorkerStatus {
    /// Up to `limit` workers in each condition, so that many lost workers do not hide an unhealthy
    /// one. Those that joined last are chosen.
    pub fn sample(state: &State, conditions: &[WorkerCondition], limit: usize) -> Vec<Self> {
        let mut workers = Vec::new();
        for &condition in conditions {
            for number in state.workers_in(condition).take(limit) {
                workers.extend(WorkerStatus::read(state, number, condition));
            }
        }
        workers
    }

    fn read(state: &State, number: WorkerNo, condition: WorkerCondition) -> Option<Self> {
        let worker = state.worker(number)?;
        Some(WorkerStatus {
            name: worker.name.clone(),
            condition,
            unhealthy_reason: escape_invisible(worker.unhealthy_reason.unwrap_or_default()),
        })
    }

    fn log(&self) {
        let worker = &*self.name;
        match self.condition {
            WorkerCondition::Connected => tracing::info!(worker, "worker is ready"),
            WorkerCondition::Unhealthy => {
                tracing::warn!(worker, "worker is unhealthy: {}", self.unhealthy_reason);
            }
            WorkerCondition::Disconnected => {
                tracing::warn!(
                    worker,
                    "worker is disconnected; its steps may still be running"
                );
            }
            WorkerCondition::Departed => {}
            WorkerCondition::Lost => {
                tracing::warn!(worker, "worker is lost; its steps are rescheduled");
            }
        }
    }
}

/// The next changes of workers to log.
#[derive(Clone, Debug, Default)]
pub struct WorkerChanges {
    workers: Vec<WorkerStatus>,
    /// The change after which the next read continues.
    pub(crate) last: Option<ConditionChange>,
}

impl WorkerChanges {
    /// Reads the changes after `seen`. If thousands of workers change at once, the later ones are
    /// left for the following reads.
    pub fn read(state: &State, seen: Option<ConditionChange>, is_leader: bool) -> Self {
        let mut unseen = state.condition_changes(seen);
        let mut changes = WorkerChanges {
            workers: Vec::new(),
            last: seen,
        };
        // A follower skips to the end, so that it logs only what is new once it leads.
        if !is_leader {
            changes.last = unseen.next_back().map(|(change, _)| *change).or(seen);
            return changes;
        }

        for (change, condition) in unseen.take(ROWS_PER_READ) {
            let status = WorkerStatus::read(state, change.worker, *condition);
            changes.workers.extend(status);
            changes.last = Some(*change);
        }
        changes
    }

    pub fn log(&self) {
        for worker in &self.workers {
            worker.log();
        }
    }
}
