//! Processes of exclusive steps that may still run although their leases have ended.
//!
//! An exclusive step must never have two processes at once. When its worker is lost, the old
//! process stops by itself within a known time, and the step must not start again before that
//! deadline.

use dagmar_state_types::deadlines::Deadlines;
use dagmar_types::ids::RunId;
use dagmar_types::namespace::Namespace;
use dagmar_types::time::LogTime;

use super::run::RunRow;

/// Names a step in every generation of its run.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StepKey {
    pub(crate) namespace: Namespace,
    pub(crate) run: RunId,
    pub(crate) path: String,
}

/// Kept outside the runs, because a process can outlive its step and its run, and a user can retry
/// both.
#[derive(Clone, Debug, Default)]
pub struct LostProcesses {
    /// The time by which each process has stopped by itself.
    pub(crate) deadlines: Deadlines<StepKey, LogTime>,
    /// After a restore, any exclusive step may have a process that the backup does not know. All
    /// of those have stopped by this time.
    pub unknown_until: Option<LogTime>,
}

impl StepKey {
    fn new(run: &RunRow, row: u32) -> Self {
        StepKey {
            namespace: run.namespace.clone(),
            run: run.id.clone(),
            path: run.path(row),
        }
    }
}

impl LostProcesses {
    pub fn insert(&mut self, run: &RunRow, row: u32, deadline: LogTime) {
        self.deadlines.set(StepKey::new(run, row), deadline);
    }

    /// Any exclusive step may have an unknown process until `deadline`.
    pub fn on_restored(&mut self, deadline: LogTime) {
        self.unknown_until = Some(deadline);
    }

    /// The time until which an earlier process of this step may run.
    pub fn deadline(&self, run: &RunRow, row: u32) -> Option<LogTime> {
        // Every step that becomes ready asks, so the usual case must not format a path.
        if self.deadlines.by_key().is_empty() {
            return None;
        }
        self.deadlines.get(&StepKey::new(run, row))
    }

    pub fn expire(&mut self, now: LogTime) {
        while self.deadlines.pop_due(now).is_some() {}
        self.unknown_until.take_if(|deadline| *deadline <= now);
    }
}
