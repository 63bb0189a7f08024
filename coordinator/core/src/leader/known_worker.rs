//! The leader's volatile state for one worker: pending commands, streams and started trials.

use std::collections::BTreeSet;

use dagmar_common::ids::{Fence, Incarnation, Session, StreamNo, WorkerId};
use dagmar_common::lease::{Outcome, ReturnedLease};
use dagmar_common::time::BootTime;

use crate::command::Command;
use crate::query::RunningTrials;

#[derive(Debug, Default)]
pub(crate) struct KnownWorker {
    /// Commands about this worker that are proposed and not applied.
    pub proposed: u32,
    /// Their estimated size.
    pub proposed_bytes: usize,
    /// Those among them that may end its readiness.
    pub ending_readiness: u32,
    /// Streams with a hello, answered or not; the newest last.
    pub streams: Vec<StreamNo>,
    /// The session whose stream broke last, and when.
    pub disconnected: Option<(Session, BootTime)>,
    /// Trials that had started and were not reported when that stream broke.
    pub running: RunningTrials,
    /// Leases granted under this leader whose start was never sent.
    pub unsent: BTreeSet<Fence>,
    /// Outcomes and returns reported in this turn.
    pub outcomes: Vec<Outcome>,
    pub returned: Vec<ReturnedLease>,
    /// The incarnation that sent `returned`.
    pub returned_by: Incarnation,
}

impl KnownWorker {
    /// Whether a command about this worker is pending.
    pub fn has_pending_commands(&self) -> bool {
        self.proposed > 0 || !self.outcomes.is_empty() || !self.returned.is_empty()
    }
}

/// The worker that a command is about, and whether it may end that worker's readiness.
pub(crate) fn affected_worker(command: &Command) -> Option<(WorkerId, bool)> {
    match command {
        Command::Hello(hello) => Some((hello.worker, true)),
        Command::WorkerSuspended { worker, .. } | Command::WorkerLost { worker, .. } => {
            Some((*worker, true))
        }
        Command::RemoveWorker { worker } => Some((*worker, true)),
        Command::WorkerReady { worker, .. }
        | Command::Outcomes { worker, .. }
        | Command::Returned { worker, .. } => Some((*worker, false)),
        Command::Authorized { command, .. } => affected_worker(command),
        _ => None,
    }
}
