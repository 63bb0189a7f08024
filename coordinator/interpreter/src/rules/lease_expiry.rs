//! What happens to a trial whose lease ends without an outcome.
//!
//! The worker has returned the lease or was lost. That is usually not the step's fault, so it runs
//! again. But a step can also be what kills its workers: after repeated crashes it is isolated on
//! a worker of its own, and at the crash limit it fails.

use std::sync::Arc;

use dagmar_run_log::{AttemptStatus, NodeStatus};
use dagmar_types::ids::Fence;
use dagmar_types::lease::LogRange;
use dagmar_types::time::Span;

use crate::rules::RunTurn;
use crate::state::footprint;
use crate::state::lease::LeaseRow;
use crate::state::node::{EndReason, NodeFlags};
use crate::state::trial::{TrialDetails, TrialRow};

/// Multiplies the crash limit of a step with checkpoints, since each attempt makes progress.
/// Changing this needs a new rule level.
const CHECKPOINT_CRASH_FACTOR: u32 = 20;

/// How a lease ended without an outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseExpiry<'a> {
    /// The worker returned the lease and is not running it.
    Returned {
        /// The process had started, and was lost.
        started: bool,
        /// The trial itself may have caused the loss.
        is_crash: bool,
        /// The trial has to wait, because the worker would immediately return it again.
        backs_off: bool,
    },
    /// The worker could not stage the trial, for this reason.
    NotStaged(&'a str),
    Lost(LeaseLoss),
}

/// The worker is gone, or a newer incarnation does not know the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseLoss {
    /// The process had started, as far as is known.
    pub started: bool,
    /// The loss counts towards the trial's crash limit.
    pub is_crash: bool,
    /// The process may still run; if the task is exclusive, it stops by itself within this time.
    pub may_run_for: Option<Span>,
}

/// The next state of a trial that lost its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AfterExpiry {
    Ready,
    Backoff(Span),
    End(NodeStatus, EndReason),
}

impl LeaseExpiry<'_> {
    fn had_started(self) -> bool {
        match self {
            LeaseExpiry::Returned { started, .. }
            | LeaseExpiry::Lost(LeaseLoss { started, .. }) => started,
            LeaseExpiry::NotStaged(_) => false,
        }
    }

    /// Whether the trial may have killed its worker or supervisor.
    pub fn is_crash(self) -> bool {
        match self {
            LeaseExpiry::Returned { is_crash, .. }
            | LeaseExpiry::Lost(LeaseLoss { is_crash, .. }) => is_crash,
            LeaseExpiry::NotStaged(_) => false,
        }
    }
}

impl RunTurn<'_> {
    /// Whether the coordinator wants the node's trial to be cancelled.
    pub fn expects_cancellation(&self, row: u32) -> bool {
        self.is_stopped(row) || self.run.nodes.get(row).flags.has(NodeFlags::CANCELLING)
    }

    /// Handles a lease that ended without an outcome. The trial becomes ready again and spends no
    /// attempt, unless its run has stopped, it reached the crash limit, or it must not run twice.
    pub fn on_lease_expired(&mut self, fence: Fence, lease: &LeaseRow, expiry: LeaseExpiry<'_>) {
        let row = lease.node;
        self.run.leases -= 1;
        self.touch();
        let next = self.count_expiry(lease, expiry);
        if expiry.had_started() {
            let status = match next {
                AfterExpiry::End(_, EndReason::OutcomeUnknown) => AttemptStatus::Unknown,
                _ if self.is_stopped(row) => AttemptStatus::Cancelled,
                _ => AttemptStatus::Lost,
            };
            self.add_lost_attempt(row, fence, lease, status);
        }

        // Unless the node ends, the expired lease stays in the table, so that a worker that comes
        // back before the next grant can still report its outcome.
        match next {
            AfterExpiry::Ready => self.make_ready(row),
            AfterExpiry::Backoff(wait) => self.back_off(row, wait),
            AfterExpiry::End(status, reason) => {
                self.leases.remove(fence);
                self.end_node(row, status, reason);
            }
        }
        self.end_if_timed_out(row);
    }

    /// Counts a crash or a staging failure against the node, and returns its next state.
    fn count_expiry(&mut self, lease: &LeaseRow, expiry: LeaseExpiry<'_>) -> AfterExpiry {
        let row = lease.node;
        let task = self.task(row);
        let guarantees = task.map(|task| task.guarantees).unwrap_or_default();
        let has_checkpoints = self.run.nodes.get(row).has_checkpoint;
        let limit = self.ruleset.crash_limit
            * if has_checkpoints {
                CHECKPOINT_CRASH_FACTOR
            } else {
                1
            };
        if self.is_stopped(row) {
            let reason = match expiry {
                LeaseExpiry::Returned { .. } | LeaseExpiry::NotStaged(_) => self.stop_reason(),
                LeaseExpiry::Lost(_) => EndReason::CancelUnconfirmed,
            };
            return AfterExpiry::End(NodeStatus::Cancelled, reason);
        }

        if guarantees.at_most_once && expiry.had_started() {
            return AfterExpiry::End(NodeStatus::Failed, EndReason::OutcomeUnknown);
        }
        if self.run.refused_steps.contains(&row) {
            return AfterExpiry::End(NodeStatus::Failed, EndReason::RequestRefused);
        }
        if self.run.is_unwinding(row) {
            return AfterExpiry::End(NodeStatus::Failed, self.refuse_replay(row, "lost"));
        }
        let node = self.run.nodes.get_mut(row);
        node.crashes = node.crashes.saturating_add(u8::from(expiry.is_crash()));
        if u32::from(node.crashes) >= limit {
            return AfterExpiry::End(NodeStatus::Failed, EndReason::CrashLimit);
        }
        if u32::from(node.crashes) >= self.ruleset.isolate_after {
            node.flags.set(NodeFlags::ISOLATED);
        }

        match expiry {
            LeaseExpiry::Returned {
                backs_off: true, ..
            } => {
                self.avoid(row, lease.worker, Span(0));
                AfterExpiry::Backoff(self.ruleset.spawn_retry_delay)
            }
            LeaseExpiry::NotStaged(reason) => self.on_staging_failed(lease, reason),
            _ => AfterExpiry::Ready,
        }
    }

    /// Records an attempt that ended without an outcome. Repeated losses under one attempt number
    /// are bounded: beyond the limit, the newest replaces the previous one.
    fn add_lost_attempt(
        &mut self,
        row: u32,
        fence: Fence,
        lease: &LeaseRow,
        status: AttemptStatus,
    ) {
        // The location of the output is unknown, but it can be found by its fence.
        let details = TrialDetails {
            log: Some(LogRange {
                fence,
                ..LogRange::default()
            }),
            ..TrialDetails::default()
        };
        let lost = TrialRow {
            details: Some(Arc::new(details)),
            ..self.new_trial(lease, status)
        };

        if self.has_max_lost_attempts(row, lost.number) {
            let newest = self.run.trials.get_mut(self.run.nodes.get(row).last_trial);
            let total =
                self.run.footprint + footprint::of_trial(&lost) - footprint::of_trial(newest);
            *newest = TrialRow {
                previous: newest.previous,
                ..lost
            };
            self.set_footprint(total);
        } else {
            self.add_trial(row, lost);
        }
    }

    /// Whether the newest `lost_attempts` trials of the node are all losses of attempt `number`.
    fn has_max_lost_attempts(&self, row: u32, number: u8) -> bool {
        let mut next = self.run.nodes.get(row).last_trial();
        for _ in 0..self.ruleset.lost_attempts {
            let Some(index) = next else {
                return false;
            };
            let trial = self.run.trials.get(index);
            if trial.number != number || trial.status != AttemptStatus::Lost {
                return false;
            }
            next = trial.previous();
        }
        true
    }

    /// The worker that held the expired lease is back and still runs the trial.
    pub fn on_lease_reacquired(&mut self, row: u32) {
        self.stop_waiting(row);
        let node = self.run.nodes.get_mut(row);
        let old_status = node.reacquire(self.ruleset.isolate_after);
        self.run.leases += 1;
        self.touch();
        self.report_status(row, old_status, NodeStatus::Leased);
    }
}
