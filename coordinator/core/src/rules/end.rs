//! The end of a node: by an outcome, a stop or a lost worker, and its effect on the frame.

use std::sync::Arc;

use dagmar_common::graph::Task;
use dagmar_common::ids::{Fence, WorkerNo};
use dagmar_common::lease::{ExitReason, LogRange, Outcome, OutputSource, OutputValue, TrialStatus};
use dagmar_common::output::OutputKind;
use dagmar_common::record::{AttemptStatus, NodeStatus};
use dagmar_common::scope::{Rank, ValueView};
use dagmar_common::time::{Span, WallTime};

use crate::rules::RunTurn;
use crate::state::frame::FrameFlags;
use crate::state::lease::LeaseRow;
use crate::state::node::{EndReason, NONE, NodeFlags};
use crate::state::run::{AgendaItem, MemoryIncrease};
use crate::state::timer::TimerEvent;
use crate::state::trial::{TrialDetails, TrialRow};

/// Multiplies the crash limit of a step with checkpoints, since each attempt makes progress.
/// Changing this needs a new rule level.
const CHECKPOINT_CRASH_FACTOR: u32 = 20;

/// How a lease ended without an outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseExpiry<'a> {
    /// The worker returned the lease and is not running it. `started`: the process had started and
    /// was lost. `is_crash`: the trial may have caused that. `backs_off`: the trial backs off, because
    /// the worker would immediately return it again.
    Returned {
        started: bool,
        is_crash: bool,
        backs_off: bool,
    },
    /// The worker could not stage the trial, for this reason.
    NotStaged(&'a str),
    Lost(LeaseLoss),
}

/// The worker is gone, or a newer incarnation does not know the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeaseLoss {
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
    /// Ends the node. The consequences go on the agenda.
    pub fn end_node(&mut self, row: u32, status: NodeStatus, reason: EndReason, cause: u32) {
        let node = self.run.nodes.get_mut(row);
        let old_status = node.status;
        node.status = status;
        node.end_reason = reason;
        node.back_link = cause;
        node.at = self.entry.index.0;
        node.flags.clear(NodeFlags::BACKOFF);
        node.flags.clear(NodeFlags::CANCELLING);
        let has_error = matches!(reason, EndReason::ConditionError | EndReason::SectionError);
        let needs_own_record = node.last_trial != NONE || node.link != NONE || has_error;
        let frame_no = node.frame;
        let frame = self.run.frames.get_mut(frame_no);
        frame.remaining_nodes -= 1;
        let remaining = frame.remaining_nodes;
        let no = frame.node(row);
        let section = frame.section;
        if needs_own_record {
            frame.flags.set(FrameFlags::DISTINCT);
        }
        if status == NodeStatus::Cancelled || reason == EndReason::FailFast {
            frame.flags.set(FrameFlags::CANCELLED);
        }
        let has_handler = self.run.graph.graph.section(section).has_on_failure(no);
        if status == NodeStatus::Failed && !has_handler {
            self.mark_failing(frame_no);
        }
        self.count_ended_step(row);
        self.clear_finalizer_timer(row);
        self.run.memory_increases.remove(&row);
        self.run.avoidances.remove(&row);
        let section = self.run.graph.graph.section(section);
        if remaining == 0 {
            self.run.agenda.push(AgendaItem::FrameEnded { frame: frame_no });
        } else if !section.edges(no).targets.is_empty() {
            self.run.agenda.push(AgendaItem::EndEdges { node: row, edge: 0 });
        }
        self.report_status(row, old_status, status);
    }

    /// Records the outcome of the node's latest lease, which was already removed from the table.
    /// `memory_increase`: its trial ran out of memory, and another one can have more.
    pub fn record_outcome(
        &mut self,
        lease: &LeaseRow,
        worker: WorkerNo,
        outcome: Outcome,
        memory_increase: Option<MemoryIncrease>,
    ) {
        let row = lease.node;
        if lease.is_live {
            self.run.leases -= 1;
            self.touch();
        } else {
            self.stop_waiting(row);
        }
        let node = self.run.nodes.get_mut(row);
        let number = node.failed_attempts + 1;
        let view = node.view.clone();
        let status = match outcome.status {
            TrialStatus::Succeeded => AttemptStatus::Succeeded,
            TrialStatus::Failed(_) => AttemptStatus::Failed,
            TrialStatus::Cancelled => AttemptStatus::Cancelled,
        };
        let reason = match outcome.status {
            TrialStatus::Failed(reason) => Some(reason),
            TrialStatus::Succeeded | TrialStatus::Cancelled => None,
        };
        let memory_increase = memory_increase.filter(|_| self.may_retry(row));
        let (ending, outputs) = (outcome.status, &outcome.outputs);
        let (started_at, duration) = (outcome.started_at, outcome.duration);
        if ending == TrialStatus::Succeeded && !outputs.is_empty() {
            let output_view = self.output_view(row, outputs);
            self.publish_outputs(row, output_view);
        } else if matches!(ending, TrialStatus::Failed(_)) && !outputs.is_empty() {
            // The next attempt must see the same inputs as this one.
            if u32::from(number) >= self.max_attempts(row) && memory_increase.is_none() {
                self.publish_files(row, outputs);
            }
        }
        let is_empty = outputs.is_empty() && outcome.log.is_none() && outcome.last_lines.is_empty();
        let details = (!is_empty).then(|| {
            let Outcome { outputs, log, last_lines, .. } = outcome;
            Arc::new(TrialDetails { outputs, log, last_lines })
        });
        let trial = TrialRow {
            previous: NONE,
            worker,
            number,
            status,
            reason,
            started_at,
            duration,
            granted_at: lease.granted_at,
            recorded_at: self.entry.index.0,
            view,
            details,
        };
        self.add_trial(row, trial);
        match ending {
            TrialStatus::Succeeded => {
                self.end_node(row, NodeStatus::Succeeded, EndReason::Normal, NONE)
            }
            TrialStatus::Cancelled => {
                self.end_node(row, NodeStatus::Cancelled, EndReason::Normal, NONE)
            }
            TrialStatus::Failed(reason) => match memory_increase {
                Some(memory_increase) => self.retry_with_more_memory(row, memory_increase, worker),
                None => self.on_attempt_failed(row, reason, worker),
            },
        }
    }

    /// Retries with more memory. That should fix it, so the trial does not wait for another worker.
    fn retry_with_more_memory(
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
    fn may_retry(&self, row: u32) -> bool {
        !self.is_stopped(row) && self.task(row).is_some_and(|task| !task.guarantees.at_most_once)
    }

    /// The total number of attempts that the task may use.
    fn max_attempts(&self, row: u32) -> u32 {
        let allowed = self.task(row).map_or(1, |task| task.max_attempts);
        allowed
            + self
                .run
                .memory_increases
                .get(&row)
                .map_or(0, |memory_increase| memory_increase.extra_attempts)
    }

    pub(super) fn count_failure(&mut self, row: u32) -> u32 {
        let node = self.run.nodes.get_mut(row);
        node.failed_attempts = node.failed_attempts.saturating_add(1);
        node.crashes = 0;
        node.flags.clear(NodeFlags::ISOLATED);
        if let Some(avoidance) = self.run.avoidances.get_mut(&row) {
            avoidance.staging_failures = 0;
        }
        u32::from(node.failed_attempts)
    }

    pub(super) fn add_trial(&mut self, row: u32, mut trial: TrialRow) {
        let node = self.run.nodes.get_mut(row);
        trial.previous = node.last_trial;
        node.last_trial = self.run.trials.push(trial);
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
        let node = self.run.nodes.get(row);
        let lost = TrialRow {
            previous: NONE,
            worker: lease.worker,
            number: node.failed_attempts + 1,
            status,
            reason: None,
            started_at: WallTime::default(),
            duration: Span::default(),
            granted_at: lease.granted_at,
            recorded_at: self.entry.index.0,
            view: node.view.clone(),
            // The location of the output is unknown, but it can be found by its fence.
            details: Some(Arc::new(TrialDetails {
                outputs: Vec::new(),
                log: Some(LogRange { fence, ..LogRange::default() }),
                last_lines: Arc::default(),
            })),
        };
        let (last, mut previous, mut count) = (node.last_trial, 0, 0);
        let mut index = last;
        while index != NONE && count < self.ruleset.lost_attempts {
            let trial = self.run.trials.get(index);
            if (trial.number, trial.status) != (lost.number, AttemptStatus::Lost) {
                break;
            }
            count += 1;
            previous = if count == 1 { trial.previous } else { previous };
            index = trial.previous;
        }
        if count == self.ruleset.lost_attempts {
            *self.run.trials.get_mut(last) = TrialRow { previous, ..lost };
        } else {
            self.add_trial(row, lost);
        }
    }

    /// Handles a failed attempt: retries, with or without a backoff, or ends the node.
    fn on_attempt_failed(&mut self, row: u32, reason: ExitReason, worker: WorkerNo) {
        let Some(task) = self.task(row) else { return };
        let backoff = task.backoff;
        let is_final = !task.retry_on.is_empty()
            && !matches!(reason, ExitReason::Code(code) if task.retry_on.contains(&code));
        let failed = self.count_failure(row);
        // A finalizer of a stopped run has one attempt.
        let is_last = failed >= self.max_attempts(row)
            || is_final
            || (self.run.stop.is_some() && self.is_exempt_from_stop(row));
        if is_last {
            self.end_node(row, NodeStatus::Failed, EndReason::Normal, NONE);
        } else if self.is_stopped(row) {
            self.end_node(row, NodeStatus::Cancelled, self.stop_reason(), NONE);
        } else if let Some(backoff) = backoff {
            self.avoid_after_failure(row, worker, backoff.delay_after(failed));
            self.back_off(row, backoff.delay_after(failed));
        } else {
            self.avoid_after_failure(row, worker, Span(0));
            self.make_ready(row);
        }
    }

    /// Sets a timer, after which the node is ready again.
    fn back_off(&mut self, row: u32, delay: Span) {
        let event = TimerEvent::Backoff { run: self.run.number, node: row };
        let timer = self.timers.set(self.entry.now + delay, event);
        let node = self.run.nodes.get_mut(row);
        let old_status = node.status;
        node.status = NodeStatus::Waiting;
        node.flags.set(NodeFlags::BACKOFF);
        node.link = timer;
        self.report_status(row, old_status, NodeStatus::Waiting);
    }

    /// Makes the node ready again; its timer has fired and is gone.
    pub fn on_backoff_expired(&mut self, row: u32) {
        let node = self.run.nodes.get_mut(row);
        node.flags.clear(NodeFlags::BACKOFF);
        node.link = NONE;
        self.make_ready(row);
    }

    /// Handles a lease that ended without an outcome. The trial becomes ready again and spends no
    /// attempt, unless its run has stopped, it reached the crash limit, or it must not run twice.
    pub fn on_lease_expired(&mut self, fence: Fence, lease: &LeaseRow, expiry: LeaseExpiry<'_>) {
        let row = lease.node;
        self.run.leases -= 1;
        self.touch();
        let next = self.after_expiry(lease, expiry);
        if expiry.had_started() {
            let status = match next {
                AfterExpiry::End(_, EndReason::OutcomeUnknown) => AttemptStatus::Unknown,
                _ if self.is_stopped(row) => AttemptStatus::Cancelled,
                _ => AttemptStatus::Lost,
            };
            self.add_lost_attempt(row, fence, lease, status);
        }
        match next {
            AfterExpiry::Ready => self.make_ready(row),
            AfterExpiry::Backoff(wait) => self.back_off(row, wait),
            AfterExpiry::End(status, reason) => {
                self.leases.remove(fence);
                self.end_node(row, status, reason, NONE);
            }
        }
    }

    fn after_expiry(&mut self, lease: &LeaseRow, expiry: LeaseExpiry<'_>) -> AfterExpiry {
        let row = lease.node;
        let task = self.task(row);
        let guarantees = task.map(|task| task.guarantees).unwrap_or_default();
        let has_checkpoints = task.is_some_and(|task| !task.keep.is_empty());
        let limit =
            self.ruleset.crash_limit * if has_checkpoints { CHECKPOINT_CRASH_FACTOR } else { 1 };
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
        let node = self.run.nodes.get_mut(row);
        node.crashes = node.crashes.saturating_add(u8::from(expiry.is_crash()));
        if u32::from(node.crashes) >= limit {
            return AfterExpiry::End(NodeStatus::Failed, EndReason::CrashLimit);
        }
        if u32::from(node.crashes) >= self.ruleset.isolate_after {
            node.flags.set(NodeFlags::ISOLATED);
        }
        match expiry {
            LeaseExpiry::Returned { backs_off: true, .. } => {
                self.avoid(row, lease.worker, Span(0));
                AfterExpiry::Backoff(self.ruleset.spawn_retry_delay)
            }
            LeaseExpiry::NotStaged(reason) => self.on_staging_failed(lease, reason),
            LeaseExpiry::Lost(LeaseLoss { may_run_for: Some(wait), .. })
                if guarantees.exclusive =>
            {
                AfterExpiry::Backoff(wait)
            }
            _ => AfterExpiry::Ready,
        }
    }

    /// The worker that held the expired lease is back and still runs the trial.
    pub fn on_lease_reacquired(&mut self, row: u32) {
        let old_status = self.run.nodes.get(row).status;
        self.stop_waiting(row);
        let node = self.run.nodes.get_mut(row);
        node.status = NodeStatus::Leased;
        node.crashes = node.crashes.saturating_sub(1);
        if u32::from(node.crashes) < self.ruleset.isolate_after {
            node.flags.clear(NodeFlags::ISOLATED);
        }
        self.run.leases += 1;
        self.touch();
        self.report_status(row, old_status, NodeStatus::Leased);
    }

    /// Stops one node of a stopping run: ends it if it waits, notifies its worker if it
    /// runs.
    pub fn stop_node(&mut self, row: u32) {
        let node = self.run.nodes.get(row);
        match node.status {
            // Unopened items may have results to reuse, so they are still opened.
            NodeStatus::Leased if node.link != NONE && self.run.imported.is_some() => {}
            NodeStatus::Leased if node.link != NONE => {
                let group = node.link;
                self.cancel_unopened(group);
            }
            NodeStatus::Leased => self.cancel_trial(row),
            // A composite whose condition is pending may also have results to reuse.
            _ if self.may_open(row) => {}
            _ => self.end_waiting(row, NodeStatus::Cancelled, EndReason::RunStopped),
        }
    }

    /// Whether a pending decision can open a composite with results to reuse.
    fn may_open(&self, row: u32) -> bool {
        self.run.imported.is_some()
            && self.run.composite_at(row).is_some()
            && self.run.nodes.get(row).flags.has(NodeFlags::DECIDING)
    }

    /// Ends a node that waits for a worker or a timer.
    pub(super) fn end_waiting(&mut self, row: u32, status: NodeStatus, reason: EndReason) {
        let fence = Fence(self.run.nodes.get(row).fence);
        self.stop_waiting(row);
        self.leases.remove(fence);
        self.end_node(row, status, reason, NONE);
    }

    /// Takes the node out of its queue or cancels its backoff.
    fn stop_waiting(&mut self, row: u32) {
        let node = self.run.nodes.get_mut(row);
        if node.status == NodeStatus::Ready {
            if let Some(task) = self.run.task_of(row) {
                let queue = self.run.queue_index(row, task);
                self.run.dequeue(queue, row);
                self.touch();
            }
        } else if node.flags.has(NodeFlags::BACKOFF) {
            node.flags.clear(NodeFlags::BACKOFF);
            let timer = std::mem::replace(&mut node.link, NONE);
            self.timers.remove(timer);
        } else if node.flags.has(NodeFlags::DECIDING) {
            self.clear_decision_request(row);
        }
    }

    /// Builds a view of the node's outputs without those that no other step sees, such as metrics.
    /// The lowest bit of a rank says how the value was written: 1 if the items of a map turn it
    /// into a list.
    pub(super) fn output_view(&self, row: u32, outputs: &[OutputValue]) -> ValueView {
        let (section, no) = self.run.locate(row);
        let rank = self.run.rank(section, no);
        let parameters = outputs.iter().filter(|output| !OutputKind::of(&output.key).is_log_only());
        parameters.fold(ValueView::default(), |view, output| {
            view.with(&output.key, rank_of(rank, output.source), output.value.clone())
        })
    }

    /// Adds the outputs of a succeeded node to its own view and to the result of its frame.
    pub fn publish_outputs(&mut self, row: u32, output_view: ValueView) {
        let node = self.run.nodes.get_mut(row);
        node.view = node.view.join(&output_view);
        let frame = self.run.frames.get_mut(node.frame);
        frame.result = frame.result.join(&output_view);
    }

    /// Makes the files that a failed step produced visible to its handler. Its parameters are
    /// discarded.
    pub(super) fn publish_files(&mut self, row: u32, outputs: &[OutputValue]) {
        let files = outputs.iter().filter(|output| OutputKind::File.matches(&output.key));
        let output_view = self.output_view(row, &files.cloned().collect::<Vec<_>>());
        let node = self.run.nodes.get_mut(row);
        node.view = node.view.join(&output_view);
    }

    fn task(&self, row: u32) -> Option<&Task> {
        self.run.task_of(row).map(|task| self.run.graph.graph.task(task))
    }
}

/// The rank of a value in a view: the node's rank, then one bit for how it was written.
pub(crate) fn rank_of(rank: Rank, source: OutputSource) -> Rank {
    rank << 1 | Rank::from(source == OutputSource::File)
}

/// The [`OutputSource`] encoded by [`rank_of`].
pub(crate) fn output_source_of(rank: Rank) -> OutputSource {
    if rank & 1 == 1 { OutputSource::File } else { OutputSource::Variable }
}
