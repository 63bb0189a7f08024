//! Staging failures, and the workers that a step's retry avoids.
//!
//! Staging is what a worker does before it starts the process, such as fetching input files. A
//! failure there is more likely the worker's fault than the step's, so the trial tries elsewhere.

use std::sync::Arc;

use dagmar_run_log::{AttemptStatus, NodeStatus};
use dagmar_types::ids::WorkerNo;
use dagmar_types::lease::ExitReason;
use dagmar_types::time::Span;

use super::RunTurn;
use super::lease_expiry::AfterExpiry;
use crate::state::lease::LeaseRow;
use crate::state::node::EndReason;
use crate::state::trial::{TrialDetails, TrialRow};

/// The errno of a step that could not be staged; its last lines have the reason.
const EIO: i32 = 5;
/// Each staging failure multiplies the wait for a busy worker by this factor, so that a broken idle
/// worker does not use up all retries while a healthy one is busy.
const WAIT_GROWTH_FACTOR: u64 = 4;

impl RunTurn<'_> {
    /// Makes the next trial prefer other workers than the one on which an attempt has failed. Its
    /// wait for a busy one begins when the `backoff` is over.
    pub(super) fn avoid_after_failure(&mut self, row: u32, worker: WorkerNo, backoff: Span) {
        let max_wait = backoff
            .0
            .saturating_add(self.ruleset.other_worker_timeout.0);
        self.avoid(row, worker, Span(max_wait));
    }

    /// Backs off without spending an attempt, or fails the step after too many staging failures.
    pub(super) fn on_staging_failed(&mut self, lease: &LeaseRow, reason: &str) -> AfterExpiry {
        let avoidance = self.run.avoidances.entry(lease.node).or_default();
        avoidance.staging_failures += 1;
        avoidance.last_staging_failure = Some((lease.worker, reason.into()));
        let failures = avoidance.staging_failures;
        if failures > self.ruleset.staging_failures {
            self.add_staging_failure(lease, &format!("staging failed {failures} times: {reason}"));
            return AfterExpiry::End(NodeStatus::Failed, EndReason::Normal);
        }

        let growth = WAIT_GROWTH_FACTOR.saturating_pow(failures - 1);
        let max_wait = Span(self.ruleset.other_worker_timeout.0.saturating_mul(growth));
        self.avoid(lease.node, lease.worker, max_wait);
        let delay = self.ruleset.spawn_retry_delay;
        AfterExpiry::Backoff(Span(delay.0.saturating_mul(u64::from(failures))))
    }

    /// Makes the next trial prefer other workers. If those are busy, it waits up to `max_wait` for
    /// one of them before it accepts `worker` again.
    pub(super) fn avoid(&mut self, row: u32, worker: WorkerNo, max_wait: Span) {
        let avoidance = self.run.avoidances.entry(row).or_default();
        avoidance.workers.retain(|other| *other != worker);
        avoidance.workers.push(worker);
        avoidance.until = self.entry.now + max_wait;
    }

    /// Records a failed attempt, so that users see why the step never started.
    fn add_staging_failure(&mut self, lease: &LeaseRow, last_lines: &str) {
        let details = TrialDetails {
            last_lines: last_lines.into(),
            ..TrialDetails::default()
        };
        let trial = TrialRow {
            reason: Some(ExitReason::NotStarted(EIO)),
            started_at: self.entry.wall,
            details: Some(Arc::new(details)),
            ..self.new_trial(lease, AttemptStatus::Failed)
        };
        self.add_trial(lease.node, trial);
        self.count_failure(lease.node);
    }
}
