//! The end of a node: by an outcome, a stop or a lost worker, and its effect on the frame.

use std::sync::Arc;

use dagmar_common::graph::Task;
use dagmar_common::ids::{Fence, WorkerNo};
use dagmar_common::lease::{Ending, ExitReason, LogPlace, Outcome, OutputValue, OutputWay};
use dagmar_common::output::OutputKind;
use dagmar_common::record::{AttemptStatus, NodeStatus};
use dagmar_common::time::{Span, WallTime};
use dagmar_common::view::{Rank, View};

use crate::rules::RunTurn;
use crate::state::frame::FrameFlags;
use crate::state::lease::LeaseRow;
use crate::state::node::{EndReason, NONE, NodeFlags};
use crate::state::run::{AgendaItem, MemoryIncrease};
use crate::state::timer::Due;
use crate::state::trial::{TrialDetails, TrialRow};

/// Multiplies the crash limit of a step with checkpoints, since each attempt makes progress.
/// Changing this needs a new rule level.
const CHECKPOINT_CRASH_FACTOR: u32 = 20;

/// How a lease ended without an outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lapse<'a> {
    /// The worker returned the lease and is not running it. `started`: the process had started and
    /// was lost. `counts`: the trial may have caused that. `waits`: the trial backs off, because
    /// the worker would immediately return it again.
    Returned {
        started: bool,
        counts: bool,
        waits: bool,
    },
    /// The worker could not stage the trial, for this reason.
    NotStaged(&'a str),
    Lost(Loss),
}

/// The worker is gone, or a newer incarnation does not know the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Loss {
    /// The process had started, as far as is known.
    pub started: bool,
    /// The loss counts towards the trial's crash limit.
    pub counts: bool,
    /// The process may still run; if the task is exclusive, it stops by itself within this time.
    pub may_run_for: Option<Span>,
}

/// The next state of a trial that lost its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AfterLapse {
    Ready,
    Waits(Span),
    Ends(NodeStatus, EndReason),
}

impl Lapse<'_> {
    fn had_started(self) -> bool {
        match self {
            Lapse::Returned { started, .. } | Lapse::Lost(Loss { started, .. }) => started,
            Lapse::NotStaged(_) => false,
        }
    }

    /// Whether the trial may have killed its worker or supervisor.
    pub fn counts(self) -> bool {
        match self {
            Lapse::Returned { counts, .. } | Lapse::Lost(Loss { counts, .. }) => counts,
            Lapse::NotStaged(_) => false,
        }
    }
}

impl RunTurn<'_> {
    /// Ends the node. The consequences go on the agenda.
    pub fn end_node(&mut self, row: u32, status: NodeStatus, why: EndReason, cause: u32) {
        let node = self.run.nodes.get_mut(row);
        let before = node.status;
        node.status = status;
        node.why = why;
        node.other = cause;
        node.at = self.entry.index.0;
        node.flags.clear(NodeFlags::BACKOFF);
        node.flags.clear(NodeFlags::CANCELLING);
        let has_error = matches!(why, EndReason::BadCondition | EndReason::BadSection);
        let needs_own_record = node.trials != NONE || node.link != NONE || has_error;
        let frame_no = node.frame;
        let frame = self.run.frames.get_mut(frame_no);
        frame.left -= 1;
        let left = frame.left;
        let no = frame.node(row);
        let section = frame.section;
        if needs_own_record {
            frame.flags.set(FrameFlags::SPECIAL);
        }
        if status == NodeStatus::Cancelled || why == EndReason::FailFast {
            frame.flags.set(FrameFlags::CANCELLED);
        }
        let has_handler = self.run.graph.graph.section(section).has_on_failure(no);
        if status == NodeStatus::Failed && !has_handler {
            self.will_fail(frame_no);
        }
        self.count_towards_end(row);
        self.forget_closing_timer(row);
        self.run.memory_increase.remove(&row);
        self.run.avoidances.remove(&row);
        let section = self.run.graph.graph.section(section);
        if left == 0 {
            self.run.agenda.push(AgendaItem::FrameEnded { frame: frame_no });
        } else if !section.edges(no).targets.is_empty() {
            self.run.agenda.push(AgendaItem::Ended { node: row, edge: 0 });
        }
        self.report(row, before, status);
    }

    /// Records the outcome of the node's latest lease, which was already removed from the table.
    /// `memory_increase`: its trial ran out of memory, and another one can have more.
    pub fn record(
        &mut self,
        lease: &LeaseRow,
        by: WorkerNo,
        outcome: Outcome,
        memory_increase: Option<MemoryIncrease>,
    ) {
        let row = lease.node;
        if lease.is_live {
            self.run.leases -= 1;
            self.touch();
        } else {
            self.leave_waiting(row);
        }
        let node = self.run.nodes.get_mut(row);
        let number = node.failed + 1;
        let seen = node.view.clone();
        let status = match outcome.ending {
            Ending::Succeeded => AttemptStatus::Succeeded,
            Ending::Failed(_) => AttemptStatus::Failed,
            Ending::Cancelled => AttemptStatus::Cancelled,
        };
        let reason = match outcome.ending {
            Ending::Failed(reason) => Some(reason),
            Ending::Succeeded | Ending::Cancelled => None,
        };
        let memory_increase = memory_increase.filter(|_| self.may_repeat(row));
        let (ending, outputs) = (outcome.ending, &outcome.outputs);
        let (began, took) = (outcome.began, outcome.took);
        if ending == Ending::Succeeded && !outputs.is_empty() {
            let own = self.own_view(row, outputs);
            self.write(row, own);
        } else if matches!(ending, Ending::Failed(_)) && !outputs.is_empty() {
            // The next attempt must see the same inputs as this one.
            if u32::from(number) >= self.attempts_of(row) && memory_increase.is_none() {
                self.publish_files(row, outputs);
            }
        }
        let is_empty = outputs.is_empty() && outcome.log.is_none() && outcome.last_lines.is_empty();
        let rest = (!is_empty).then(|| {
            let Outcome { outputs, log, last_lines, .. } = outcome;
            Arc::new(TrialDetails { outputs, log, last_lines })
        });
        let trial = TrialRow {
            previous: NONE,
            worker: by,
            number,
            status,
            reason,
            began,
            took,
            granted: lease.granted,
            recorded: self.entry.index.0,
            seen,
            rest,
        };
        self.add_trial(row, trial);
        match ending {
            Ending::Succeeded => self.end_node(row, NodeStatus::Succeeded, EndReason::Plain, NONE),
            Ending::Cancelled => self.end_node(row, NodeStatus::Cancelled, EndReason::Plain, NONE),
            Ending::Failed(reason) => match memory_increase {
                Some(memory_increase) => self.retry_with_more_memory(row, memory_increase, by),
                None => self.failed(row, reason, by),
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
        self.run.memory_increase.insert(row, memory_increase);
        self.count_failure(row);
        self.avoid(row, worker, Span(0));
        self.make_ready(row);
    }

    /// Whether the node's task may be retried automatically.
    fn may_repeat(&self, row: u32) -> bool {
        !self.is_stopped(row) && self.task(row).is_some_and(|task| !task.care.once)
    }

    /// The total number of attempts that the task may use.
    fn attempts_of(&self, row: u32) -> u32 {
        let allowed = self.task(row).map_or(1, |task| task.max_attempts);
        allowed
            + self.run.memory_increase.get(&row).map_or(0, |memory_increase| memory_increase.free)
    }

    pub(super) fn count_failure(&mut self, row: u32) -> u32 {
        let node = self.run.nodes.get_mut(row);
        node.failed = node.failed.saturating_add(1);
        node.crashes = 0;
        node.flags.clear(NodeFlags::ISOLATED);
        if let Some(avoidance) = self.run.avoidances.get_mut(&row) {
            avoidance.staging_failures = 0;
        }
        u32::from(node.failed)
    }

    pub(super) fn add_trial(&mut self, row: u32, mut trial: TrialRow) {
        let node = self.run.nodes.get_mut(row);
        trial.previous = node.trials;
        node.trials = self.run.trials.push(trial);
    }

    /// Records an attempt that ended without an outcome. Repeated losses under one attempt number
    /// are bounded: beyond the limit, the newest replaces the previous one.
    fn add_lost(&mut self, row: u32, fence: Fence, lease: &LeaseRow, status: AttemptStatus) {
        let node = self.run.nodes.get(row);
        let lost = TrialRow {
            previous: NONE,
            worker: lease.worker,
            number: node.failed + 1,
            status,
            reason: None,
            began: WallTime::default(),
            took: Span::default(),
            granted: lease.granted,
            recorded: self.entry.index.0,
            seen: node.view.clone(),
            // The location of the output is unknown, but it can be found by its fence.
            rest: Some(Arc::new(TrialDetails {
                outputs: Vec::new(),
                log: Some(LogPlace { fence, ..LogPlace::default() }),
                last_lines: Arc::default(),
            })),
        };
        let (last, mut before, mut count) = (node.trials, 0, 0);
        let mut at = last;
        while at != NONE && count < self.ruleset.lost_attempts {
            let trial = self.run.trials.get(at);
            if (trial.number, trial.status) != (lost.number, AttemptStatus::Lost) {
                break;
            }
            count += 1;
            before = if count == 1 { trial.previous } else { before };
            at = trial.previous;
        }
        if count == self.ruleset.lost_attempts {
            *self.run.trials.get_mut(last) = TrialRow { previous: before, ..lost };
        } else {
            self.add_trial(row, lost);
        }
    }

    /// Handles a failed attempt: retries, with or without a backoff, or ends the node.
    fn failed(&mut self, row: u32, reason: ExitReason, worker: WorkerNo) {
        let Some(task) = self.task(row) else { return };
        let backoff = task.backoff;
        let is_final = !task.retry_on.is_empty()
            && !matches!(reason, ExitReason::Code(code) if task.retry_on.contains(&code));
        let failed = self.count_failure(row);
        // A closing step of a stopped run has one attempt.
        let is_last = failed >= self.attempts_of(row)
            || is_final
            || (self.run.stop.is_some() && self.is_spared(row));
        if is_last {
            self.end_node(row, NodeStatus::Failed, EndReason::Plain, NONE);
        } else if self.is_stopped(row) {
            self.end_node(row, NodeStatus::Cancelled, self.why_stopped(), NONE);
        } else if let Some(backoff) = backoff {
            self.attempt_failed_on(row, worker, backoff.after(failed));
            self.back_off(row, backoff.after(failed));
        } else {
            self.attempt_failed_on(row, worker, Span(0));
            self.make_ready(row);
        }
    }

    /// Sets a timer, after which the node is ready again.
    fn back_off(&mut self, row: u32, wait: Span) {
        let due = Due::Backoff { run: self.run.number, node: row };
        let timer = self.timers.set(self.entry.now + wait, due);
        let node = self.run.nodes.get_mut(row);
        let before = node.status;
        node.status = NodeStatus::Waiting;
        node.flags.set(NodeFlags::BACKOFF);
        node.link = timer;
        self.report(row, before, NodeStatus::Waiting);
    }

    /// Makes the node ready again; its timer has fired and is gone.
    pub fn backoff_expired(&mut self, row: u32) {
        let node = self.run.nodes.get_mut(row);
        node.flags.clear(NodeFlags::BACKOFF);
        node.link = NONE;
        self.make_ready(row);
    }

    /// Handles a lease that ended without an outcome. The trial becomes ready again and spends no
    /// attempt, unless its run has stopped, it reached the crash limit, or it must not run twice.
    pub fn lapse(&mut self, fence: Fence, lease: &LeaseRow, lapse: Lapse<'_>) {
        let row = lease.node;
        self.run.leases -= 1;
        self.touch();
        let after = self.after(lease, lapse);
        if lapse.had_started() {
            let status = match after {
                AfterLapse::Ends(_, EndReason::Unknown) => AttemptStatus::Unknown,
                _ if self.is_stopped(row) => AttemptStatus::Cancelled,
                _ => AttemptStatus::Lost,
            };
            self.add_lost(row, fence, lease, status);
        }
        match after {
            AfterLapse::Ready => self.make_ready(row),
            AfterLapse::Waits(wait) => self.back_off(row, wait),
            AfterLapse::Ends(status, why) => {
                self.leases.remove(fence);
                self.end_node(row, status, why, NONE);
            }
        }
    }

    fn after(&mut self, lease: &LeaseRow, lapse: Lapse<'_>) -> AfterLapse {
        let row = lease.node;
        let task = self.task(row);
        let care = task.map(|task| task.care).unwrap_or_default();
        let has_checkpoints = task.is_some_and(|task| !task.keep.is_empty());
        let limit =
            self.ruleset.crash_limit * if has_checkpoints { CHECKPOINT_CRASH_FACTOR } else { 1 };
        if self.is_stopped(row) {
            let why = match lapse {
                Lapse::Returned { .. } | Lapse::NotStaged(_) => self.why_stopped(),
                Lapse::Lost(_) => EndReason::CancelUnconfirmed,
            };
            return AfterLapse::Ends(NodeStatus::Cancelled, why);
        }
        if care.once && lapse.had_started() {
            return AfterLapse::Ends(NodeStatus::Failed, EndReason::Unknown);
        }
        let node = self.run.nodes.get_mut(row);
        node.crashes = node.crashes.saturating_add(u8::from(lapse.counts()));
        if u32::from(node.crashes) >= limit {
            return AfterLapse::Ends(NodeStatus::Failed, EndReason::CrashLimit);
        }
        if u32::from(node.crashes) >= self.ruleset.alone_after {
            node.flags.set(NodeFlags::ISOLATED);
        }
        match lapse {
            Lapse::Returned { waits: true, .. } => {
                self.avoid(row, lease.worker, Span(0));
                AfterLapse::Waits(self.ruleset.not_started_waits)
            }
            Lapse::NotStaged(reason) => self.staging_failed(lease, reason),
            Lapse::Lost(Loss { may_run_for: Some(wait), .. }) if care.exclusive => {
                AfterLapse::Waits(wait)
            }
            _ => AfterLapse::Ready,
        }
    }

    /// The worker that held the lapsed lease is back and still runs the trial.
    pub fn regained(&mut self, row: u32) {
        let before = self.run.nodes.get(row).status;
        self.leave_waiting(row);
        let node = self.run.nodes.get_mut(row);
        node.status = NodeStatus::Leased;
        node.crashes = node.crashes.saturating_sub(1);
        if u32::from(node.crashes) < self.ruleset.alone_after {
            node.flags.clear(NodeFlags::ISOLATED);
        }
        self.run.leases += 1;
        self.touch();
        self.report(row, before, NodeStatus::Leased);
    }

    /// Stops one node of a run that is being stopped: ends it if it waits, tells its worker if it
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

    /// Whether the answer to an open question can open a composite with results to reuse.
    fn may_open(&self, row: u32) -> bool {
        self.run.imported.is_some()
            && self.run.composite_at(row).is_some()
            && self.run.nodes.get(row).flags.has(NodeFlags::DECIDING)
    }

    /// Ends a node that waits for a worker or a timer.
    pub(super) fn end_waiting(&mut self, row: u32, status: NodeStatus, why: EndReason) {
        let fence = Fence(self.run.nodes.get(row).fence);
        self.leave_waiting(row);
        self.leases.remove(fence);
        self.end_node(row, status, why, NONE);
    }

    /// Takes the node out of its queue or cancels its backoff.
    fn leave_waiting(&mut self, row: u32) {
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
            self.leave_deciding(row);
        }
    }

    /// Builds a view of the node's outputs without those that no other step sees, such as metrics.
    /// The lowest bit of a rank says how the value was written: 1 if the items of a map turn it
    /// into a list.
    pub(super) fn own_view(&self, row: u32, outputs: &[OutputValue]) -> View {
        let (section, no) = self.run.locate(row);
        let rank = self.run.rank(section, no);
        let parameters =
            outputs.iter().filter(|output| !OutputKind::of(&output.name).is_log_only());
        parameters.fold(View::default(), |view, output| {
            view.with(&output.name, rank_of(rank, output.way), output.value.clone())
        })
    }

    /// Adds the outputs of a succeeded node to its own view and to the result of its frame.
    pub fn write(&mut self, row: u32, own: View) {
        let node = self.run.nodes.get_mut(row);
        node.view = node.view.join(&own);
        let frame = self.run.frames.get_mut(node.frame);
        frame.result = frame.result.join(&own);
    }

    /// Makes the files that a failed step produced visible to its handler. Its parameters are
    /// discarded.
    pub(super) fn publish_files(&mut self, row: u32, outputs: &[OutputValue]) {
        let files = outputs.iter().filter(|output| OutputKind::File.matches(&output.name));
        let own = self.own_view(row, &files.cloned().collect::<Vec<_>>());
        let node = self.run.nodes.get_mut(row);
        node.view = node.view.join(&own);
    }

    fn task(&self, row: u32) -> Option<&Task> {
        self.run.task_of(row).map(|task| self.run.graph.graph.task(task))
    }
}

/// The rank of a value in a view: the node's rank, then one bit for how it was written.
pub(crate) fn rank_of(rank: Rank, way: OutputWay) -> Rank {
    rank << 1 | Rank::from(way == OutputWay::File)
}

/// The [`OutputWay`] encoded by [`rank_of`].
pub(crate) fn way_of(rank: Rank) -> OutputWay {
    if rank & 1 == 1 { OutputWay::File } else { OutputWay::Variable }
}
