//! The threads that do the work which the state machine leaves to the leader.
//!
//! `apply` must be deterministic and cannot do I/O. To evaluate a condition, start a child run or
//! write an archive, it has the leader queue a task, whose result comes back as a command.

use std::io;
use std::sync::Arc;

use dagmar_common::namespace::Namespace;
use dagmar_common::record::RunRecord;
use dagmar_coordinator_core::query::DecisionKind;
use dagmar_storage::BlobSource;

use super::child_runs::{ChildRuns, ChildStarter};
use super::condition_evaluator::Decisions;
use super::run_sinks::{DeliveryDispatcher, RunSinks};
use crate::history::ClusterHistory;
use crate::history::archiver::Archiver;
use crate::raft::handle::NamespaceHandle;
use crate::raft::leader_queues::{LeaderTask, TaskQueue};

/// The threads for the tasks of one namespace. They end when this is dropped.
pub struct TaskThreads {
    decisions: Decisions,
    child_runs: ChildRuns,
    /// None if the owner of the coordinator archives its runs.
    archiver: Option<Archiver>,
}

impl TaskThreads {
    /// `blobs` has large values and the listings of directories. `child_starter` is None if nothing
    /// can be deployed here.
    pub fn new(
        driver: NamespaceHandle,
        blobs: Arc<dyn BlobSource + Send + Sync>,
        child_starter: Option<Arc<dyn ChildStarter>>,
    ) -> Self {
        let child_runs = ChildRuns::new(driver.cluster().clone(), child_starter);
        TaskThreads {
            decisions: Decisions::new(driver, blobs),
            child_runs,
            archiver: None,
        }
    }

    pub fn with_archiver(self, history: ClusterHistory, run_sinks: RunSinks) -> io::Result<Self> {
        let archives = history.clone();
        let deliveries = DeliveryDispatcher::start(history.clone(), run_sinks.clone())?;
        let on_archived = move |record: &RunRecord| {
            deliveries.wake();
            run_sinks.send_trace(&archives, record);
        };
        Ok(TaskThreads {
            archiver: Some(Archiver::start(history, on_archived)?),
            ..self
        })
    }
}

impl TaskQueue for TaskThreads {
    fn enqueue(&mut self, _: &Namespace, task: LeaderTask) -> io::Result<()> {
        match task {
            LeaderTask::Archive(run) => {
                if let Some(archiver) = &self.archiver {
                    archiver.archive(run);
                }
                Ok(())
            }
            LeaderTask::Decide(request) if matches!(request.kind, DecisionKind::Child(_)) => {
                self.child_runs.enqueue(&request)
            }
            LeaderTask::Decide(request) => self.decisions.enqueue(request),
        }
    }
}
