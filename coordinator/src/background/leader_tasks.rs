//! The work that the state machine leaves to the leader, and the threads that do it.

use std::io;
use std::sync::Arc;

use dagmar_common::ids::RunNo;
use dagmar_common::namespace::Namespace;
use dagmar_coordinator_core::query::{DecisionKind, DecisionRequest};
use dagmar_storage::BlobSource;

use super::child_runs::{ChildRuns, ChildStarter};
use super::condition_evaluator::Decisions;
use super::run_sinks::RunSinks;
use crate::history::ClusterHistory;
use crate::history::archiver::Archiver;
use crate::raft::handle::NamespaceHandle;

/// The state keeps a task open until its result is in the log, and gives it to each new leader.
#[derive(Clone)]
pub enum LeaderTask {
    Archive(RunNo),
    Decide(Box<DecisionRequest>),
}

impl LeaderTask {
    pub fn run(&self) -> RunNo {
        match self {
            LeaderTask::Archive(run) => *run,
            LeaderTask::Decide(request) => request.run,
        }
    }
}

/// Takes tasks from the driver, which it must never make wait.
pub trait TaskQueue: Send {
    /// Fails if a thread cannot start.
    fn enqueue(&mut self, namespace: &Namespace, task: LeaderTask) -> io::Result<()>;
}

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
        Ok(TaskThreads {
            archiver: Some(Archiver::start(history, run_sinks)?),
            ..self
        })
    }
}

impl TaskQueue for TaskThreads {
    fn enqueue(&mut self, _: &Namespace, task: LeaderTask) -> io::Result<()> {
        match task {
            LeaderTask::Archive(run) => {
                for archiver in self.archiver.iter() {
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
