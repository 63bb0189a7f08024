//! Automatic retries of a failed task: the number of attempts, and the backoff between them.
//!
//! A retry avoids the worker on which the task has failed (see `placement::anti_affinity`).

use dagmar_run_log::{NodeStatus, display};
use dagmar_types::ids::WorkerNo;
use dagmar_types::lease::ExitReason;
use dagmar_types::time::Span;

use crate::rules::RunTurn;
use crate::state::run::MemoryIncrease;
use crate::state::timer::TimerEvent;

impl RunTurn<'_> {
    /// Handles a failed attempt: retries, with or without a backoff, or ends the node.
    pub(super) fn on_attempt_failed(&mut self, row: u32, reason: ExitReason, worker: WorkerNo) {
        let Some(task) = self.task(row) else { return };
        let backoff = task.backoff;
        let attempt = self.count_failure(row);

        if self.is_last_attempt(row, attempt, reason) {
            let end_reason = self.reason_of_last_failure(row, &display::exit_reason(reason));
            self.end_node(row, NodeStatus::Failed, end_reason);
        } else if self.is_stopped(row) {
            self.end_node(row, NodeStatus::Cancelled, self.stop_reason());
        } else if let Some(backoff) = backoff {
            self.avoid_after_failure(row, worker, backoff.delay_after(attempt));
            self.back_off(row, backoff.delay_after(attempt));
        } else {
            self.avoid_after_failure(row, worker, Span(0));
            self.make_ready(row);
        }
    }

    /// Whether the failure of the attempt with this number fails the step.
    pub(super) fn is_last_attempt(&self, row: u32, number: u32, reason: ExitReason) -> bool {
        // With `retry_on`, only the listed exit codes are worth another attempt.
        let is_excluded_by_retry_on = self.task(row).is_some_and(|task| {
            !task.retry_on.is_empty()
                && !matches!(reason, ExitReason::Code(code) if task.retry_on.contains(&code))
        });

        // A finalizer of a stopped run has one attempt.
        let is_finalizer_after_stop =
            || self.run.stop.is_some() && self.is_exempt_from_stop(row) && !self.is_in_cleanup(row);
        number >= self.max_attempts(row) || is_excluded_by_retry_on || is_finalizer_after_stop()
    }

    /// Retries a trial that ran out of memory. The worker was not at fault, so the next trial
    /// prefers another one only if it does not have to wait for it.
    pub(super) fn retry_with_more_memory(
        &mut self,
        row: u32,
        memory_increase: MemoryIncrease,
        worker: WorkerNo,
    ) {
        self.run.memory_increases.insert(row, memory_increase);
        self.count_failure(row);
        self.avoid(row, worker, Span(0));
        self.make_ready(row);
    }

    /// Whether the node's task may be retried automatically.
    pub(super) fn may_retry(&self, row: u32) -> bool {
        !self.is_stopped(row)
            && self
                .task(row)
                .is_some_and(|task| !task.guarantees.at_most_once)
    }

    /// The total number of attempts that the task may use.
    pub fn max_attempts(&self, row: u32) -> u32 {
        let allowed = self.task(row).map_or(1, |task| task.max_attempts);
        match self.run.memory_increases.get(&row) {
            Some(increase) => allowed + increase.extra_attempts,
            None => allowed,
        }
    }

    /// Spends one attempt of the node, and returns the number of that attempt, counting from 1.
    pub(super) fn count_failure(&mut self, row: u32) -> u32 {
        let node = self.run.nodes.get_mut(row);
        node.failed_attempts = node.failed_attempts.saturating_add(1);
        node.forget_crashes();
        if let Some(avoidance) = self.run.avoidances.get_mut(&row) {
            avoidance.staging_failures = 0;
            avoidance.last_staging_failure = None;
        }
        u32::from(node.failed_attempts)
    }

    /// Sets a timer, after which the node is ready again.
    pub(super) fn back_off(&mut self, row: u32, delay: Span) {
        let event = TimerEvent::Backoff {
            run: self.run.number,
            node: row,
        };
        let timer = self.timers.set(self.entry.now + delay, event);
        if let Some(wait) = self.run.waits.get_mut(&row) {
            wait.next_poll = Some(self.entry.wall.plus(delay));
        }

        let old_status = self.run.nodes.get_mut(row).start_backoff(timer);
        self.report_status(row, old_status, NodeStatus::Waiting);
    }

    /// Makes the node ready again; its timer has fired and is gone.
    pub fn on_backoff_expired(&mut self, row: u32) {
        self.run.nodes.get_mut(row).end_backoff();
        self.make_ready(row);
    }
}
