//! The end of a node, by an outcome or a stop, and its effect on the frame.
//!
//! A frame ends with its last node. Outputs go into the node's `ValueView`, the values that its
//! successors inherit. If two nodes write the same name, their `rank` in the graph decides, not the
//! order in which they happened to end.
//!
//! An attempt, as `max_attempts` counts it, can take several trials, because one that is lost with
//! its worker is repeated under the same attempt number.

use std::sync::Arc;

use dagmar_run_log::{AttemptStatus, NodeStatus, display};
use dagmar_types::artifact::Artifact;
use dagmar_types::graph::Task;
use dagmar_types::ids::{Fence, NodeNo, WorkerNo};
use dagmar_types::lease::{Outcome, TrialStatus};
use dagmar_types::metadata::StepMetadata;
use dagmar_types::output::{OutputSource, OutputValue};
use dagmar_types::scope::{FileEntry, Rank, ValueView};
use dagmar_types::time::{Span, WallTime};

use crate::rules::RunTurn;
use crate::state::footprint;
use crate::state::frame::FrameFlags;
use crate::state::lease::LeaseRow;
use crate::state::node::{EndReason, NONE, NodeFlags};
use crate::state::run::{AgendaItem, MemoryIncrease};
use crate::state::trial::{TrialDetails, TrialRow};

impl RunTurn<'_> {
    /// Ends the node. The consequences go on the agenda, the run's stack of pending work.
    pub fn end_node(&mut self, row: u32, status: NodeStatus, reason: EndReason) {
        self.end_node_with_cause(row, status, reason, None);
    }

    /// Like [`RunTurn::end_node`]. `cause` is the node in the same section because of which this
    /// one is skipped.
    pub(super) fn end_node_with_cause(
        &mut self,
        row: u32,
        status: NodeStatus,
        reason: EndReason,
        cause: Option<NodeNo>,
    ) {
        let node = self.run.nodes.get_mut(row);
        let old_status = node.end(status, reason, cause, self.entry.index);

        // Frames that end alike share one record, which cannot hold trials, a composite's group of
        // nested frames, or the text of a reason.
        let needs_own_record =
            node.last_trial().is_some() || node.group().is_some() || reason.has_text();
        let frame_no = node.frame;
        let frame = self.run.frames.get_mut(frame_no);
        frame.remaining_nodes -= 1;
        let remaining = frame.remaining_nodes;
        let node_no = frame.node(row);
        let section_no = frame.section;
        if needs_own_record {
            frame.flags.set(FrameFlags::DISTINCT);
        }
        if status == NodeStatus::Cancelled || reason == EndReason::FailFast {
            frame.flags.set(FrameFlags::CANCELLED);
        }

        let has_handler = self
            .run
            .graph
            .graph
            .section(section_no)
            .has_on_failure(node_no);
        if status == NodeStatus::Failed && !has_handler {
            self.mark_failing(frame_no);
        }
        self.count_ended_step(row);

        // Drop the state that only a node in progress needs.
        self.clear_finalizer_timer(row);
        self.release_wait(row);
        self.remove_inbox(row);
        self.run.memory_increases.remove(&row);
        self.run.avoidances.remove(&row);
        self.run.accepted_requests.remove(&row);
        self.run.refused_steps.remove(&row);

        let section = self.run.graph.graph.section(section_no);
        if remaining == 0 {
            self.run
                .agenda
                .push(AgendaItem::FrameEnded { frame: frame_no });
        } else if !section.edges(node_no).targets.is_empty() {
            self.run
                .agenda
                .push(AgendaItem::EndEdges { node: row, edge: 0 });
        }
        self.report_status(row, old_status, status);
    }

    /// Records the outcome of the node's latest lease, which was already removed from the table.
    /// `memory_increase` is given if the trial ran out of memory, and another one can have more.
    pub fn record_outcome(
        &mut self,
        lease: &LeaseRow,
        worker: WorkerNo,
        mut outcome: Outcome,
        memory_increase: Option<MemoryIncrease>,
    ) {
        self.drop_outputs_if_abandoned(&mut outcome);
        let row = lease.node;
        // The process may have ended before it was stopped, but its result lacks the refused work.
        let is_refused = self.run.refused_steps.contains(&row);
        if is_refused {
            outcome.status = TrialStatus::Cancelled;
        }
        if lease.is_live {
            self.run.leases -= 1;
            self.touch();
        } else {
            // A late outcome: the lease had expired, and the node was waiting to run again.
            self.stop_waiting(row);
        }

        let (status, reason) = match outcome.status {
            TrialStatus::Succeeded => (AttemptStatus::Succeeded, None),
            TrialStatus::Failed(reason) => (AttemptStatus::Failed, Some(reason)),
            TrialStatus::Cancelled => (AttemptStatus::Cancelled, None),
        };
        // This records the inputs, so it must precede the outputs.
        let trial = self.new_trial(lease, status);
        let attempt = trial.number;
        let memory_increase = match memory_increase {
            Some(increase) if self.may_retry(row) => Some(increase),
            _ => None,
        };

        let trial_status = outcome.status;
        // A task with `poll` exits with an error to say "not yet". That spends no attempt.
        let is_unanswered = self.is_unanswered_poll(row, trial_status);
        if trial_status == TrialStatus::Succeeded {
            let files = self.file_view(row, &outcome.artifacts, &outcome.metadata);
            let output_view = self.output_view(row, &outcome.outputs).join(&files);
            self.publish_outputs(row, output_view);
        } else if let TrialStatus::Failed(reason) = trial_status
            && !is_unanswered
        {
            // Only the last attempt publishes its files: a further attempt must see the same inputs
            // as this one.
            if self.is_last_attempt(row, u32::from(attempt), reason) && memory_increase.is_none() {
                let files = self.file_view(row, &outcome.artifacts, &outcome.metadata);
                self.extend_view(row, &files);
            }
        }

        let trial = TrialRow {
            worker,
            reason,
            started_at: outcome.started_at,
            duration: outcome.duration,
            usage: outcome.usage.map(Box::new),
            details: self.trial_details(outcome),
            ..trial
        };
        self.add_trial(row, trial);

        match trial_status {
            _ if is_refused => self.end_node(row, NodeStatus::Failed, EndReason::RequestRefused),
            TrialStatus::Failed(reason)
                if !self.is_stopped(row) && self.run.would_replay_undone_calls(row) =>
            {
                self.count_failure(row);
                let end_reason = self.refuse_replay(row, &display::exit_reason(reason));
                self.end_node(row, NodeStatus::Failed, end_reason);
            }
            _ if is_unanswered => self.poll_again(row),
            TrialStatus::Succeeded => self.end_node(row, NodeStatus::Succeeded, EndReason::Normal),
            TrialStatus::Cancelled => self.end_node(row, NodeStatus::Cancelled, EndReason::Normal),
            TrialStatus::Failed(reason) => match memory_increase {
                Some(memory_increase) => self.retry_with_more_memory(row, memory_increase, worker),
                None => self.on_attempt_failed(row, reason, worker),
            },
        }
        if !self.run.nodes.get(row).status.has_ended() {
            self.start_afresh_if_raised(row);
        }
    }

    /// The record of the trial of a lease that has just ended, without what its outcome adds.
    #[inline]
    pub(super) fn new_trial(&mut self, lease: &LeaseRow, status: AttemptStatus) -> TrialRow {
        TrialRow {
            // Set by `add_trial`.
            previous: NONE,
            worker: lease.worker,
            number: self.run.nodes.get(lease.node).failed_attempts + 1,
            status,
            reason: None,
            started_at: WallTime::default(),
            duration: Span::default(),
            granted_at: lease.granted_at,
            recorded_at: self.entry.index.0,
            view: self.charged_attempt_view(lease.node),
            usage: None,
            details: None,
        }
    }

    fn trial_details(&self, outcome: Outcome) -> Option<Arc<TrialDetails>> {
        if !outcome.has_results() && outcome.log.is_none() && outcome.last_lines.is_empty() {
            return None;
        }
        Some(self.share_details(TrialDetails {
            outputs: outcome.outputs,
            artifacts: outcome.artifacts,
            metadata: outcome.metadata,
            log: outcome.log,
            last_lines: outcome.last_lines,
            ranks: Box::default(),
        }))
    }

    /// The items of a large map often have no details but the name of their environment, so equal
    /// ones share their memory.
    fn share_details(&self, mut details: TrialDetails) -> Arc<TrialDetails> {
        if let Some(trial) = self.run.trials.last()
            && let Some(last) = &trial.details
            && last.metadata == details.metadata
        {
            details.metadata = last.metadata.clone();
            if **last == details {
                return last.clone();
            }
        }
        Arc::new(details)
    }

    pub(super) fn add_trial(&mut self, row: u32, mut trial: TrialRow) {
        let last = self.run.nodes.get(row).last_trial;
        let added = footprint::of_trial(&trial);
        if self.replaces_last_trial(row) {
            let replaced = std::mem::replace(self.run.trials.get_mut(last), trial);
            return self.set_footprint(self.run.footprint + added - footprint::of_trial(&replaced));
        }
        trial.previous = last;
        self.run.nodes.get_mut(row).last_trial = self.run.trials.push(trial);
        self.charge(added);
    }

    /// Each poll replaces the one before, so that the state does not grow while a step waits.
    pub(super) fn replaces_last_trial(&self, row: u32) -> bool {
        self.run.nodes.get(row).last_trial().is_some() && self.run.waits.contains_key(&row)
    }

    /// Stops one node of a stopping run: ends it if it waits, notifies its worker if it
    /// runs.
    pub fn stop_node(&mut self, row: u32) {
        let node = self.run.nodes.get(row);
        match (node.status, node.group()) {
            // A running composite is `Leased` too. In a retry, its unopened items may have results
            // to reuse, so they are still opened.
            (NodeStatus::Leased, Some(_)) if self.run.may_reuse_results() => {}
            (NodeStatus::Leased, Some(group)) => self.cancel_unopened(group),
            (NodeStatus::Leased, None) => self.cancel_trial(row),
            // A composite whose condition is pending may also have results to reuse.
            _ if self.may_open(row) => {}
            _ => self.end_waiting(row, NodeStatus::Cancelled, EndReason::RunStopped),
        }
    }

    /// Whether a pending decision can open a composite with results to reuse.
    fn may_open(&self, row: u32) -> bool {
        self.run.may_reuse_results()
            && self.run.composite_at(row).is_some()
            && self.run.nodes.get(row).flags.has(NodeFlags::DECIDING)
    }

    /// Fails a ready step that can never get a lease. Another attempt would not get one either.
    pub fn fail_deadlocked(&mut self, row: u32, reason: Arc<str>) {
        // A step inside nested functions is found once for each of them.
        if self.run.nodes.get(row).status == NodeStatus::Ready {
            self.record_reason(row, reason);
            self.end_waiting(row, NodeStatus::Failed, EndReason::Deadlock);
        }
    }

    /// Ends a node that waits for a worker or a timer.
    pub(super) fn end_waiting(&mut self, row: u32, status: NodeStatus, reason: EndReason) {
        let fence = Fence(self.run.nodes.get(row).fence);
        self.stop_waiting(row);
        // This stream has only asked for its condition early. It ends when its last edge does.
        if self.run.is_ahead_of_owner(row) {
            return;
        }
        self.leases.remove(fence);
        self.end_node(row, status, reason);
    }

    /// Takes the node out of its queue, cancels its backoff, or withdraws its decision request.
    pub(super) fn stop_waiting(&mut self, row: u32) {
        let node = self.run.nodes.get_mut(row);
        if node.status == NodeStatus::Ready {
            if let Some(task) = self.run.task_of(row) {
                let queue = self.run.queue_index(row, task);
                self.run.dequeue(queue, row);
                self.touch();
            }
        } else if let Some(timer) = node.backoff_timer() {
            node.end_backoff();
            self.timers.remove(timer);
        } else if node.flags.has(NodeFlags::DECIDING) {
            self.clear_decision_request(row);
        }
    }

    pub(super) fn output_view(&self, row: u32, outputs: &[OutputValue]) -> ValueView {
        let mut view = ValueView::default();
        for output in outputs {
            let rank = self.rank_of_output(row, output.source);
            view = view.with(&output.name, rank, output.value.clone());
        }
        view
    }

    /// The files that a step passes on, also to its handler if it has failed. Charges the run for them.
    pub(super) fn file_view(
        &mut self,
        row: u32,
        artifacts: &[Artifact],
        metadata: &StepMetadata,
    ) -> ValueView {
        let stored = artifacts.iter().cloned().map(FileEntry::artifact);
        let changed = metadata
            .changed_files
            .iter()
            .cloned()
            .map(FileEntry::Changed);
        let mut view = ValueView::default();
        for file in stored.chain(changed) {
            self.charge(footprint::ENTRY + footprint::of_file(&file));
            view = view.with_entry(
                file.into(),
                self.rank_of_output(row, OutputSource::Variable),
            );
        }
        view
    }

    fn rank_of_output(&self, row: u32, source: OutputSource) -> Rank {
        let (section, node_no) = self.run.locate(row);
        rank_of(self.run.rank(section, node_no), source)
    }

    /// Adds the outputs of a succeeded node to its own view and to the result of its frame.
    pub fn publish_outputs(&mut self, row: u32, output_view: ValueView) {
        if output_view.is_empty() {
            return;
        }
        let frame = self.run.nodes.get(row).frame;
        // The entries are charged once for `output_view`, and once more for their copy in the
        // frame's result. An empty result needs no copy, since it can share `output_view`.
        let copies = if self.run.frames.get(frame).result.is_empty() {
            1
        } else {
            2
        };
        self.charge(copies * footprint::ENTRY * output_view.count() as u64);
        self.extend_view(row, &output_view);
        let frame = self.run.frames.get_mut(frame);
        frame.result = frame.result.join(&output_view);
    }

    pub fn task(&self, row: u32) -> Option<&Task> {
        self.run
            .task_of(row)
            .map(|task| self.run.graph.graph.task(task))
    }
}

/// The rank of a value in a view: the node's rank, then one bit for how it was written.
pub(crate) fn rank_of(rank: Rank, source: OutputSource) -> Rank {
    rank << 1 | Rank::from(source == OutputSource::File)
}

/// The [`OutputSource`] encoded by [`rank_of`].
pub(crate) fn output_source_of(rank: Rank) -> OutputSource {
    if rank & 1 == 1 {
        OutputSource::File
    } else {
        OutputSource::Variable
    }
}
