//! Steps that hold no worker while they wait: for a user, a duration, a time or a child run, and
//! tasks between their polls.
//!
//! A task with `poll` runs again and again until it succeeds. A nonzero exit code means "not yet".
//!
//! Timers run in log time.

use std::sync::Arc;

use dagmar_run_log::{NodeStatus, RunStatus, child_run};
use dagmar_state_types::payload::Payload;
use dagmar_types::graph::{NodeKind, PollPolicy, Wait};
use dagmar_types::ids::{Fence, RunId, RunNo, WaitNo};
use dagmar_types::lease::{ExitReason, TrialStatus};
use dagmar_types::output::{OutputSource, OutputValue};
use dagmar_types::time::{Span, WallTime};
use dagmar_types::value::Value;

use crate::rules::RunTurn;
use crate::state::footprint;
use crate::state::node::EndReason;
use crate::state::run::{ActiveWait, RunRow};
use crate::state::timer::TimerEvent;

/// How many runs can be nested below one that has no parent. Generated sections can form cycles
/// that no deploy has seen. Changing this needs a new rule level.
const CHILD_DEPTH_MAX: u32 = 8;

/// The exit codes with which a shell says that a command cannot be run or found.
const CANNOT_RUN: [u8; 2] = [126, 127];

impl RunRow {
    /// The definition of the node at `row`, if it waits without a process.
    pub fn wait_at(&self, row: u32) -> Option<&Wait> {
        match self.kind(row) {
            NodeKind::Wait(wait) => Some(self.graph.graph.wait(wait)),
            _ => None,
        }
    }

    /// The policy of the task at `row`, if it is being polled.
    pub fn poll_at(&self, row: u32) -> Option<PollPolicy> {
        self.waits.get(&row)?;
        self.graph.graph.task(self.task_of(row)?).poll
    }

    /// Whether the node at `row` waits for its child run to be submitted.
    pub fn needs_child(&self, row: u32) -> bool {
        self.waits
            .get(&row)
            .is_some_and(|wait| wait.child.is_none())
            && matches!(self.wait_at(row), Some(Wait::Run { .. }))
    }

    /// The number of runs above this one.
    pub fn depth(&self) -> u32 {
        let deployment = self.context.fields.deployment.as_ref();
        deployment
            .and_then(|deployment| deployment.parent.as_ref())
            .map_or(0, |parent| parent.depth)
    }
}

impl RunTurn<'_> {
    pub(super) fn start_wait(&mut self, row: u32, number: WaitNo) {
        let graph = self.run.graph.clone();
        let wait = graph.graph.wait(number);
        let context = &self.run.context.fields;

        // Mocked runs and reproductions must neither wait for the clock nor start other pipelines.
        if !wait.is_approval() && (context.is_mocked() || context.reproduction.is_some()) {
            let kind = if context.is_mocked() {
                "a mocked run"
            } else {
                "a reproduction"
            };
            self.publish_child_result(row, Value::from_raw_json("null"));
            return self.finish_wait(row, NodeStatus::Succeeded, format!("left out of {kind}"));
        }

        if matches!(wait, Wait::Run { .. }) && self.run.depth() >= CHILD_DEPTH_MAX {
            let reason = format!("runs cannot be nested more than {CHILD_DEPTH_MAX} levels deep");
            return self.finish_wait(row, NodeStatus::Failed, reason);
        }
        self.run.waits.insert(row, ActiveWait::default());
        if let Wait::Approval {
            timeout: Some(span),
            ..
        }
        | Wait::Duration(span) = wait
        {
            self.set_wait_timer(row, *span);
        }

        if wait.is_approval() {
            return self.await_approval(row);
        }
        self.request_decision(row);

        // Watchers learn of a wait once its end or its child run is known. So far, that is only
        // true of a duration.
        if matches!(wait, Wait::Duration(_)) {
            self.report_wait(row);
        }
    }

    /// Starts the timeout of a task that is polled. A reproduction replays its result instead.
    pub(super) fn start_polling(&mut self, row: u32) {
        if self.run.context.fields.reproduction.is_some() {
            return;
        }
        let Some(poll) = self.task(row).and_then(|task| task.poll) else {
            return;
        };
        self.run.waits.insert(row, ActiveWait::default());
        if let Some(timeout) = poll.timeout {
            self.set_wait_timer(row, timeout);
        }
    }

    /// Waits for a wall time. Its request stays pending, so each new leader sets the timer again:
    /// log time stands still while there is no leader.
    pub(super) fn wait_until(&mut self, row: u32, time: WallTime) {
        if time <= self.entry.wall {
            let reason = format!("waited until {}", time.rfc3339_seconds());
            return self.stop_and_finish_wait(row, NodeStatus::Succeeded, reason);
        }
        let is_new = self
            .run
            .waits
            .get(&row)
            .is_some_and(|wait| wait.ends_at.is_none());
        self.set_wait_timer(row, time.since(self.entry.wall));
        if is_new {
            self.report_wait(row);
        }
    }

    /// Sends watchers an event, so that they notice what the node waits for. Its status stays.
    pub(super) fn report_wait(&mut self, row: u32) {
        self.report_status(row, NodeStatus::Waiting, NodeStatus::Waiting);
    }

    fn set_wait_timer(&mut self, row: u32, span: Span) {
        let Some(wait) = self.run.waits.get_mut(&row) else {
            return;
        };
        if let Some(timer) = wait.timer {
            self.timers.remove(timer);
        }
        let event = TimerEvent::Wait {
            run: self.run.number,
            node: row,
        };
        wait.timer = Some(self.timers.set(self.entry.now + span, event));
        wait.ends_at = Some(self.entry.wall.plus(span));
    }

    /// Handles the timer of a wait, which has fired and is gone.
    pub fn on_wait_timer(&mut self, row: u32) {
        let Some(wait) = self.run.waits.get_mut(&row) else {
            return;
        };
        wait.timer = None;
        let time = wait.ends_at.unwrap_or_default();
        let (status, reason) = match self.run.wait_at(row) {
            // The timer runs in log time. If the wall clock is behind, the wait continues.
            Some(Wait::Time(_)) => return self.wait_until(row, time),
            Some(Wait::Duration(span)) => (
                NodeStatus::Succeeded,
                format!("waited {}", span.to_exact_text()),
            ),
            Some(Wait::Approval { timeout, .. }) => {
                let timeout = timeout.unwrap_or_default().to_exact_text();
                (
                    NodeStatus::Failed,
                    format!("timed out: not approved within {timeout}"),
                )
            }
            Some(Wait::Run { .. }) => return,
            // The node is a polled task that has timed out. A running poll may still succeed before
            // its worker stops it, so its outcome ends the node.
            None if self.run.nodes.get(row).status == NodeStatus::Leased => {
                return self.cancel_trial(row);
            }
            None => return self.end_if_timed_out(row),
        };
        self.stop_and_finish_wait(row, status, reason);
    }

    /// The reason with which a polled task fails, once its timeout has passed.
    fn poll_timeout_reason(&self, row: u32) -> Option<String> {
        let timeout = self.run.poll_at(row)?.timeout?.to_exact_text();
        // `on_wait_timer` clears the timer when it fires.
        let has_passed = self.run.waits.get(&row)?.timer.is_none();
        has_passed.then(|| format!("timed out: the command did not succeed within {timeout}"))
    }

    /// Fails a polled task that is not running, if its timeout has passed.
    pub(super) fn end_if_timed_out(&mut self, row: u32) {
        if let Some(reason) = self.poll_timeout_reason(row) {
            self.stop_and_finish_wait(row, NodeStatus::Failed, reason);
        }
    }

    /// Whether a trial was a poll that says "not yet", or one that its timeout has stopped.
    pub fn is_unanswered_poll(&self, row: u32, status: TrialStatus) -> bool {
        // A finalizer of a stopped run has one attempt, so its exit code is final.
        let is_finalizer_after_stop = self.run.stop.is_some() && self.is_exempt_from_stop(row);
        self.run.poll_at(row).is_some()
            && match status {
                TrialStatus::Failed(ExitReason::Code(code)) => {
                    !is_finalizer_after_stop && !CANNOT_RUN.contains(&code)
                }
                TrialStatus::Failed(_) | TrialStatus::Cancelled => {
                    self.poll_timeout_reason(row).is_some()
                }
                TrialStatus::Succeeded => false,
            }
    }

    /// Schedules the next poll, unless the step was stopped or has timed out.
    pub(super) fn poll_again(&mut self, row: u32) {
        if self.is_stopped(row) {
            return self.end_node(row, NodeStatus::Cancelled, self.stop_reason());
        }
        if let Some(reason) = self.poll_timeout_reason(row) {
            return self.finish_wait(row, NodeStatus::Failed, reason);
        }

        // Losses of workers during days of polling must not add up to a crash loop.
        self.run.nodes.get_mut(row).forget_crashes();
        self.run.avoidances.remove(&row);
        let every = self.run.poll_at(row).map_or(Span(0), |poll| poll.every);
        self.back_off(row, every);
    }

    /// Links the node to the child that was submitted for it.
    pub fn on_child_started(&mut self, row: u32, child: (RunNo, RunId)) {
        let Some(wait) = self.run.waits.get_mut(&row) else {
            return;
        };
        wait.child = Some(child);
        // A decision must repeat the number of its request. A new number invalidates any further
        // answer to the request for a child.
        *self.ready_sequence += 1;
        let node = self.run.nodes.get_mut(row);
        node.set_decision_ticket(*self.ready_sequence);
        self.report_wait(row);
    }

    pub fn on_child_ended(&mut self, row: u32, status: RunStatus) {
        let has_output = self.run.wait_at(row).and_then(Wait::output).is_some();
        // A new leader reports an archived child again, whose result may have been requested.
        let wait = self.run.waits.get_mut(&row);
        let Some(wait) = wait.filter(|wait| !wait.awaits_result) else {
            return;
        };
        if has_output && status == RunStatus::Succeeded {
            wait.awaits_result = true;
            return self.request_decision(row);
        }

        let Some((_, child)) = wait.child.take() else {
            return;
        };
        let (status, child_status) = match status {
            RunStatus::Succeeded => (NodeStatus::Succeeded, status),
            RunStatus::Cancelled => (NodeStatus::Failed, status),
            RunStatus::Failed | RunStatus::Running => (NodeStatus::Failed, RunStatus::Failed),
        };
        self.stop_and_finish_wait(row, status, child_run::reason(&child, child_status));
    }

    /// Ends the step with the result that the leader has read from its child.
    pub(super) fn on_child_result(&mut self, row: u32, payload: Payload) {
        let json = match payload {
            Payload::Inline(bytes) => String::from_utf8(bytes).ok(),
            // `on_decided` has replaced a staged payload by its bytes.
            Payload::Staged(_) => None,
        };
        let wait = self.run.waits.get_mut(&row);
        let child = wait.and_then(|wait| wait.child.take());
        let Some((json, (_, child))) = json.zip(child) else {
            return self.finish_wait(row, NodeStatus::Failed, "invalid result of a child run");
        };

        self.publish_child_result(row, Value::from_raw_json(json));
        let reason = child_run::reason(&child, RunStatus::Succeeded);
        self.finish_wait(row, NodeStatus::Succeeded, reason);
    }

    /// Makes a value the output of the step, if the step has `returns`.
    fn publish_child_result(&mut self, row: u32, value: Value) {
        let Some(name) = self.run.wait_at(row).and_then(Wait::output) else {
            return;
        };
        let outputs = [OutputValue {
            name: name.into(),
            value: value.clone(),
            source: OutputSource::File,
        }];
        let path = self.run.path(row);
        self.charge(footprint::ENTRY + path.len() as u64 + footprint::of_outputs(&outputs));
        self.run.child_results.insert(path.into(), value);

        let view = self.output_view(row, &outputs);
        self.publish_outputs(row, view);
    }

    /// Corrects the times that are shown to users, after log time has stood still.
    pub fn refresh_wait_times(&mut self) {
        let now = self.entry.now;
        let wall = self.entry.wall;
        let timers = &*self.timers;
        let due = |timer| {
            wall.plus(Span(
                timers.rows.get(timer).deadline.0.saturating_sub(now.0),
            ))
        };

        for row in self.run.waits.keys().copied().collect::<Vec<_>>() {
            let node = self.run.nodes.get(row);
            let backoff_timer = node.backoff_timer();
            let is_wall_time = matches!(self.run.wait_at(row), Some(Wait::Time(_)));
            if let Some(wait) = self.run.waits.get_mut(&row)
                && !is_wall_time
            {
                wait.ends_at = wait.timer.map(due);
                wait.next_poll = backoff_timer.map(due);
            }
        }
    }

    /// Like [`RunTurn::finish_wait`], for a node that still has a decision request, a place in a
    /// queue or a backoff timer.
    fn stop_and_finish_wait(&mut self, row: u32, status: NodeStatus, reason: String) {
        self.stop_waiting(row);
        self.leases.remove(Fence(self.run.nodes.get(row).fence));
        self.finish_wait(row, status, reason);
    }

    /// Ends the node, and records when and why its wait ended.
    pub(super) fn finish_wait(
        &mut self,
        row: u32,
        status: NodeStatus,
        reason: impl Into<Arc<str>>,
    ) {
        let path = self.record_reason(row, reason.into());
        self.charge(footprint::ENTRY);
        self.run.wait_ends.insert(path, self.entry.wall);
        self.end_node(row, status, EndReason::WaitEnded);
    }

    /// Frees the timer of a node that ends, and has its child cancelled.
    pub(super) fn release_wait(&mut self, row: u32) {
        let Some(wait) = self.run.waits.remove(&row) else {
            return;
        };
        if let Some(timer) = wait.timer {
            self.timers.remove(timer);
        }
        self.out.orphans.extend(wait.child.map(|(child, _)| child));
    }
}
