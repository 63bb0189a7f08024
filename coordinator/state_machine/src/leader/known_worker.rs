//! The leader's volatile state for one worker: pending commands, streams and started trials.
//!
//! None of this is replicated. The leader counts the commands that it has proposed about a worker,
//! so that it does not act on state that is about to change.

use dagmar_interpreter::query::RunningTrials;
use dagmar_types::collections::SortedSet;
use dagmar_types::ids::{Fence, Incarnation, Session, StreamNo, WorkerId};
use dagmar_types::lease::{Outcome, ReturnedLease};
use dagmar_types::time::BootTime;

use crate::command::Command;

#[derive(Debug, Default)]
pub(crate) struct KnownWorker {
    /// Commands about this worker that are proposed and not applied.
    pub(crate) proposed: u32,
    /// Their estimated size.
    pub(crate) proposed_bytes: usize,
    /// Those among them that may end its readiness.
    pub(crate) ending_readiness: u32,
    /// Those among them that its running steps have sent.
    from_steps: u32,
    /// Streams with a hello, answered or not; the newest last.
    pub(crate) streams: Vec<StreamNo>,
    /// The session whose stream broke last, and when.
    pub(crate) disconnected: Option<Disconnection>,
    /// Trials that had started and were not reported when that stream broke.
    pub(crate) running: RunningTrials,
    /// Leases granted under this leader whose start was never sent.
    pub(crate) unsent: SortedSet<Fence>,
    /// Outcomes and returns reported in this turn.
    pub(crate) outcomes: Vec<Outcome>,
    pub(crate) returned: Vec<ReturnedLease>,
    /// The incarnation that sent `returned`.
    pub(crate) returned_by: Incarnation,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Disconnection {
    pub(crate) session: Session,
    pub(crate) at: BootTime,
}

impl KnownWorker {
    pub fn add_proposal(&mut self, command: &Command) {
        self.proposed += 1;
        self.proposed_bytes += command.estimated_size();
        self.ending_readiness += u32::from(may_end_readiness(command));
        self.from_steps += u32::from(is_from_step(command));
    }

    pub fn remove_proposal(&mut self, command: &Command) {
        self.proposed = self.proposed.saturating_sub(1);
        self.proposed_bytes = self.proposed_bytes.saturating_sub(command.estimated_size());
        if may_end_readiness(command) {
            self.ending_readiness = self.ending_readiness.saturating_sub(1);
        }
        if is_from_step(command) {
            self.from_steps = self.from_steps.saturating_sub(1);
        }
    }

    /// Whether a command about this worker is proposed, or will be at the end of this turn.
    pub fn has_pending_commands(&self) -> bool {
        self.from_steps > 0 || self.may_change_readiness()
    }

    /// Whether its readiness may depend on a pending command. It never depends on those of running
    /// steps, of which a stream can send any number.
    pub fn may_change_readiness(&self) -> bool {
        self.proposed > self.from_steps || !self.outcomes.is_empty() || !self.returned.is_empty()
    }
}

fn is_from_step(command: &Command) -> bool {
    matches!(
        command,
        Command::AtBarrier { .. } | Command::StepRequests { .. }
    )
}

/// The worker that a command is about.
pub(crate) fn affected_worker(command: &Command) -> Option<WorkerId> {
    match command {
        Command::Hello(hello) => Some(hello.worker),
        Command::WorkerSuspended { worker, .. }
        | Command::WorkerLost { worker, .. }
        | Command::RemoveWorker { worker }
        | Command::WorkerReady { worker, .. }
        | Command::Outcomes { worker, .. }
        | Command::AtBarrier { worker, .. }
        | Command::StepRequests { worker, .. }
        | Command::Returned { worker, .. } => Some(*worker),
        Command::Authorized { command, .. } => affected_worker(command),
        _ => None,
    }
}

/// Whether the affected worker may no longer be ready for leases once the command is applied.
fn may_end_readiness(command: &Command) -> bool {
    match command {
        Command::Hello(_)
        | Command::WorkerSuspended { .. }
        | Command::WorkerLost { .. }
        | Command::RemoveWorker { .. } => true,
        Command::Authorized { command, .. } => may_end_readiness(command),
        _ => false,
    }
}
