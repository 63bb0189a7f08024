//! The interfaces through which the Raft thread hands work to background threads.
//!
//! The state machine has no I/O, so it asks the leader to archive runs, evaluate conditions, send
//! alerts and so on. Higher layers implement these traits, so that this crate does not need them.

use std::io;

use crossbeam_channel::Sender;
use dagmar_automation::alerts::Alerts;
use dagmar_interpreter::query::DecisionRequest;
use dagmar_types::ids::{RunNo, Term};
use dagmar_types::namespace::Namespace;

/// The state keeps a task open until its result is in the log, and gives it to each new leader.
#[derive(Clone)]
pub enum LeaderTask {
    /// Move an ended run to the history.
    Archive(RunNo),
    /// Load the results of other runs to which the parameters of this run refer.
    ResolveReferences(RunNo),
    /// Compute something that one step waits for, such as the value of its condition.
    Decide(Box<DecisionRequest>),
}

impl LeaderTask {
    pub fn run(&self) -> RunNo {
        match self {
            LeaderTask::Archive(run) | LeaderTask::ResolveReferences(run) => *run,
            LeaderTask::Decide(request) => request.run,
        }
    }
}

/// Takes tasks from the driver, which it must never make wait.
pub trait TaskQueue: Send {
    /// Fails if a thread cannot start.
    fn enqueue(&mut self, namespace: &Namespace, task: LeaderTask) -> io::Result<()>;
}

impl TaskQueue for Sender<(Namespace, LeaderTask)> {
    fn enqueue(&mut self, namespace: &Namespace, task: LeaderTask) -> io::Result<()> {
        // The receiver is gone only if the daemon is stopping.
        let _ = self.send((namespace.clone(), task));
        Ok(())
    }
}

/// Takes the alerts in the outbox from the driver, which it must never make wait.
pub trait AlertQueue {
    /// Queues the alerts that are not queued yet. The driver calls this only for entries of its own
    /// term as leader, because the outbox is not up to date before the first of those.
    fn on_applied(&mut self, term: Term, alerts: &Alerts);

    fn on_leadership_lost(&self);
}
