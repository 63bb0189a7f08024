//! The threads that do the work which the state machine leaves to the leader.
//!
//! `apply` must be deterministic and cannot do I/O. To evaluate a condition, start a child run or
//! write an archive, it has the leader queue a task, whose result comes back as a command.

use std::io;
use std::sync::Arc;

use crossbeam_channel::Sender;
use dagmar_history::cluster::history::ClusterHistory;
use dagmar_history::cluster::history::archiver::Archiver;
use dagmar_interpreter::query::DecisionKind;
use dagmar_raft_io::handle::NamespaceHandle;
use dagmar_raft_io::leader_queues::{LeaderTask, TaskQueue};
use dagmar_run_log::RunRecord;
use dagmar_storage::BlobSource;
use dagmar_types::namespace::Namespace;

use super::child_runs::{ChildRuns, ChildStarter};
use super::condition_evaluator::Decisions;
use super::run_results::ResultRequest;
use super::run_sinks::{DeliveryDispatcher, RunSinks};

/// The threads for the tasks of one namespace. They end when this is dropped.
pub struct TaskThreads {
    decisions: Decisions,
    child_runs: ChildRuns,
    /// None if the owner of the coordinator archives its runs.
    archiver: Option<Archiver>,
    /// None in a local run, whose references are resolved before it starts.
    results: Option<Sender<ResultRequest>>,
}

impl TaskThreads {
    /// `blobs` has large values and the listings of directories. `child_starter` is None if nothing
    /// can be deployed here.
    pub fn new(
        driver: NamespaceHandle,
        blobs: Arc<dyn BlobSource + Send + Sync>,
        child_starter: Option<Arc<dyn ChildStarter>>,
    ) -> Self {
        let child_runs = ChildRuns::new(driver.clone(), child_starter);
        TaskThreads {
            decisions: Decisions::new(driver, blobs),
            child_runs,
            archiver: None,
            results: None,
        }
    }

    pub fn with_results(self, results: Sender<ResultRequest>) -> Self {
        TaskThreads {
            results: Some(results),
            ..self
        }
    }

    fn request_result(&self, request: ResultRequest) -> io::Result<()> {
        match &self.results {
            Some(results) => results.send(request).map_err(io::Error::other),
            None => Ok(()),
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
            LeaderTask::ResolveReferences(run) => {
                self.request_result(ResultRequest::References { run })
            }
            LeaderTask::Decide(request) => match request.kind {
                DecisionKind::Child(_) => self.child_runs.enqueue(&request),
                DecisionKind::ChildResult { .. } => {
                    self.request_result(ResultRequest::ChildResult {
                        run: request.run,
                        node: request.node,
                    })
                }
                _ => self.decisions.enqueue(request),
            },
        }
    }
}
