//! The leader's volatile state for one worker: pending commands, streams and started trials.

use std::collections::BTreeSet;

use dagmar_common::ids::{Fence, Incarnation, Session as SessionNo, StreamNo, WorkerId};
use dagmar_common::lease::{Outcome, Returned};
use dagmar_common::time::BootTime;

use crate::ask::RunningTrials;
use crate::command::Command;

#[derive(Debug, Default)]
pub(crate) struct KnownWorker {
    /// Commands about this worker that are proposed and not applied.
    pub proposed: u32,
    /// Those among them that may end its readiness.
    pub ending: u32,
    /// Streams with a hello, answered or not; the newest last.
    pub streams: Vec<StreamNo>,
    /// The session whose stream broke last, and when.
    pub disconnected: Option<(SessionNo, BootTime)>,
    /// Trials that had started and were not reported when that stream broke.
    pub begun: RunningTrials,
    /// Leases granted under this leader whose start was never sent.
    pub unsent: BTreeSet<Fence>,
    /// Outcomes and returns reported in this turn.
    pub outcomes: Vec<Outcome>,
    pub returned: Vec<Returned>,
    /// The incarnation that sent `returned`.
    pub returned_in: Incarnation,
}

impl KnownWorker {
    /// Whether a command about this worker is pending.
    pub fn is_busy(&self) -> bool {
        self.proposed > 0 || !self.outcomes.is_empty() || !self.returned.is_empty()
    }
}

/// The worker that a command is about, and whether it may end that worker's readiness.
pub(crate) fn about(command: &Command) -> Option<(WorkerId, bool)> {
    match command {
        Command::Hello(hello) => Some((hello.worker, true)),
        Command::WorkerSuspended { worker, .. } | Command::WorkerLost { worker, .. } => {
            Some((*worker, true))
        }
        Command::RemoveWorker { worker } => Some((*worker, true)),
        Command::WorkerReady { worker, .. }
        | Command::Outcomes { worker, .. }
        | Command::Returned { worker, .. } => Some((*worker, false)),
        _ => None,
    }
}
