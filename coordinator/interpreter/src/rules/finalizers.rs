//! Finalizers: `when: failure()` and `when: always()`, at the end of a section.
//!
//! Finalizers run after a stop, too, with one attempt and a time limit of their own.

use dagmar_run_log::NodeStatus;
use dagmar_types::graph::{EdgeKind, FinalizerKind, NodeKind, Section};
use dagmar_types::ids::NodeNo;
use dagmar_types::time::Span;

use crate::rules::RunTurn;
use crate::state::footprint;
use crate::state::frame::FrameFlags;
use crate::state::node::{EndReason, NodeFlags, NodeRow};
use crate::state::run::{AgendaItem, RunRow, StopReason};
use crate::state::timer::TimerEvent;

impl RunRow {
    /// Whether ready trials may be scheduled: never while paused. After a stop, only finalizers
    /// and cleanups remain, and they may start once the sweep has ended all others.
    pub fn may_start(&self) -> bool {
        let is_sweep = |item: &AgendaItem| matches!(item, AgendaItem::Sweep { .. });
        match self.stop {
            None => self.paused_by.is_none(),
            Some(_) => !self.agenda.iter().any(is_sweep),
        }
    }

    /// Whether steps may start after a cancel, so that a second one has something to stop.
    pub fn has_work_after_cancel(&self) -> bool {
        let mut composites = self.graph.graph.composites.iter();
        !self.graph.finalizers.is_empty()
            || composites.any(|composite| composite.calls_parameter().is_some())
    }

    /// The kind of finalizer that the node at `row` is, if any.
    pub fn finalizer(&self, row: u32) -> Option<FinalizerKind> {
        self.condition(row)?.finalizer
    }

    /// Whether the finalizers of its section wait for the node at `row`.
    pub fn blocks_finalizers(&self, row: u32) -> bool {
        let section = self.frames.get(self.nodes.get(row).frame).section;
        self.graph.finalizers.contains_key(&section)
            && !self.kind(row).is_terminal()
            && self.finalizer(row).is_none()
    }
}

impl RunTurn<'_> {
    /// Counts an ended step; the last one triggers the finalizers of its frame.
    pub(super) fn count_ended_step(&mut self, row: u32) {
        if self.run.blocks_finalizers(row) {
            let frame = self.run.nodes.get(row).frame;
            let frame_row = self.run.frames.get_mut(frame);
            frame_row.remaining_steps -= 1;
            if frame_row.remaining_steps == 0 {
                self.schedule_finalizers(frame);
            }
        }
    }

    /// Puts the finalizers at the bottom of the agenda, so that all other work comes first: an edge
    /// to `fail` may still be pending.
    pub(super) fn schedule_finalizers(&mut self, frame: u32) {
        self.run
            .agenda
            .insert(0, AgendaItem::StartFinalizers { frame, from: 0 });
    }

    /// Starts the finalizers one by one. All of them see the section as it was before the first:
    /// whether it fails, and its outputs.
    pub(super) fn start_next_finalizer(&mut self, frame: u32, from: u32) {
        let section = self.run.frames.get(frame).section;
        let graph = self.run.graph.clone();
        let Some(finalizers) = graph.finalizers.get(&section) else {
            return;
        };

        if from == 0 {
            self.release_finalizers(frame, &finalizers.nodes);
        }

        let Some(node) = finalizers.nodes.get(from as usize) else {
            return;
        };
        self.run.agenda.push(AgendaItem::StartFinalizers {
            frame,
            from: from + 1,
        });
        let row = self.run.frames.get(frame).row(*node);
        let waiting = self.run.nodes.get(row);

        // An earlier finalizer may have ended the last edge and already started it.
        let has_started =
            waiting.status != NodeStatus::Waiting || waiting.flags.has(NodeFlags::DECIDING);
        let is_due = waiting.ended_edges == graph.graph.section(section).incoming(*node);
        if is_due && !has_started {
            self.run_node(row);
        }
    }

    /// Gives the finalizers the outputs of their frame, and lets them proceed. No edge leads to
    /// them from the end of the section, so this sets `EDGE_TAKEN` as such an edge would.
    fn release_finalizers(&mut self, frame: u32, finalizers: &[NodeNo]) {
        let has_failed = self.has_failed_before_finalizers(frame);
        let frame_row = self.run.frames.get_mut(frame);
        if has_failed {
            frame_row.flags.set(FrameFlags::FAILED_BEFORE_FINALIZERS);
        }

        let first = frame_row.first_row;
        let mut result = frame_row.result.clone();
        // Like failure handlers, finalizers see the files of failed steps.
        for node_no in self.run.section(frame).nodes() {
            let node = self.run.nodes.get(first + node_no.0);
            if node.status == NodeStatus::Failed {
                result = result.join(&node.view);
            }
        }

        self.charge(footprint::of_new_view(&result));
        for node in finalizers {
            self.run
                .nodes
                .get_mut(first + node.0)
                .flags
                .set(NodeFlags::EDGE_TAKEN);
            self.extend_view(first + node.0, &result);
            // This loop cannot yield, since the finalizers must all get the same result.
            if self.must_yield() {
                self.stop_if_oversized();
            }
        }
    }

    /// Whether the regular steps make the frame fail. The `FAILED` mark is not enough, because
    /// an ended finalizer may have set it.
    fn has_failed_before_finalizers(&mut self, frame: u32) -> bool {
        let frame_row = self.run.frames.get(frame);
        let section = self.run.graph.graph.section(frame_row.section);
        self.units += section.len() / self.ruleset.edges_per_unit;
        for node_no in section.nodes() {
            let is_regular = !section.kind(node_no).is_terminal()
                && self.run.finalizer(frame_row.row(node_no)).is_none();
            if is_regular
                && fails_section(section, node_no, self.run.nodes.get(frame_row.row(node_no)))
            {
                return true;
            }
        }
        false
    }

    /// Whether a node whose edges have all ended may proceed. A finalizer that follows its whole
    /// section also waits until [`RunTurn::release_finalizers`] has set its `EDGE_TAKEN`.
    pub(super) fn may_proceed(&self, row: u32) -> bool {
        let ends_section = self
            .run
            .condition(row)
            .is_some_and(|condition| condition.ends_section);
        !ends_section || self.run.nodes.get(row).flags.has(NodeFlags::EDGE_TAKEN)
    }

    /// Whether the node is a finalizer or nested in one.
    pub(super) fn is_in_finalizer(&self, row: u32) -> bool {
        let frame = self.run.nodes.get(row).frame;
        let is_inside = self
            .run
            .frames
            .get(frame)
            .flags
            .has(FrameFlags::IN_FINALIZER);
        is_inside || self.run.finalizer(row).is_some()
    }

    /// Whether the node is inside a call with which a stopped function cleans up.
    pub(super) fn is_in_cleanup(&self, row: u32) -> bool {
        let frame = self.run.frames.get(self.run.nodes.get(row).frame);
        frame.flags.has(FrameFlags::IN_CLEANUP)
    }

    /// The group of the node at `row`, if that has the calls of a function that is cleaning up.
    fn group_in_cleanup(&self, row: u32) -> Option<u32> {
        let group = self.run.started_group(row)?;
        self.run.groups.get(group).is_cleaning_up().then_some(group)
    }

    /// Whether this node runs even after a stop.
    pub(super) fn runs_after_stop(&self, row: u32) -> bool {
        if self.group_in_cleanup(row).is_some() {
            return !self.run.is_force_cancelled;
        }

        let frame = self.run.nodes.get(row).frame;
        let frame_row = self.run.frames.get(frame);
        if frame_row.flags.has(FrameFlags::IN_FINALIZER) {
            // Time limits and `fail_fast` halt a finalizer composite like any other.
            let group = self.run.groups.get(frame_row.group);
            return (!group.is_halted || group.is_cleaning_up())
                && !group.is_frame_cancelled(frame_row.item)
                && self.runs_after_stop(group.node);
        }

        let Some(finalizer) = self.run.finalizer(row) else {
            return false;
        };
        let runs_for_this_stop = match self.run.stop {
            Some(StopReason::Cancelled { .. }) => finalizer == FinalizerKind::Always,
            Some(
                StopReason::TimeLimit | StopReason::StateLimit { .. } | StopReason::Error { .. },
            )
            | None => true,
        };
        runs_for_this_stop && !self.run.is_force_cancelled && self.has_started(frame)
    }

    /// Whether anything in the frame was started before it was stopped.
    fn has_started(&self, frame: u32) -> bool {
        let frame_row = self.run.frames.get(frame);
        let section = self.run.graph.graph.section(frame_row.section);
        let started = |node: NodeNo| {
            let kind = section.kind(node);
            let node = self.run.nodes.get(frame_row.row(node));
            let has_run = matches!(node.status, NodeStatus::Succeeded | NodeStatus::Failed);
            let has_frames = matches!(kind, NodeKind::Composite(_)) && node.group().is_some();
            !kind.is_terminal() && (has_run || has_frames || node.was_ever_leased())
        };
        section.nodes().any(started)
    }

    /// Sets the time limit of a finalizer of a stopped run, including its wait for a worker.
    pub(super) fn set_finalizer_timer(&mut self, row: u32) {
        if self.run.finalizer(row).is_none() {
            return;
        }
        let task_limit = self
            .run
            .task_of(row)
            .and_then(|task| self.run.graph.graph.task(task).time_limit);
        self.start_finalizer_timer(row, task_limit.unwrap_or(self.ruleset.finalizer_timeout));
    }

    /// Does nothing if the node has such a timer already.
    pub(super) fn start_finalizer_timer(&mut self, row: u32, limit: Span) {
        if self.run.finalizer_timers.contains_key(&row) {
            return;
        }
        let event = TimerEvent::FinalizerTimeLimit {
            run: self.run.number,
            node: row,
        };
        let timer = self.timers.set(self.entry.now + limit, event);
        self.run.finalizer_timers.insert(row, timer);
    }

    /// Handles a finalizer's timeout: it ends if it is waiting, and is cancelled if it is
    /// running.
    pub fn on_finalizer_timeout(&mut self, row: u32) {
        self.run.finalizer_timers.remove(&row);
        if let Some(group) = self.group_in_cleanup(row) {
            return self.stop_cleanup(self.run.calls(group).owner);
        }

        let node = self.run.nodes.get(row);
        match node.status {
            // A running composite is `Leased` too.
            NodeStatus::Leased => match node.group() {
                Some(group) => self.halt_group(group),
                None => self.cancel_trial(row),
            },
            status if status.has_ended() => {}
            _ => self.end_waiting(row, NodeStatus::Cancelled, EndReason::FinalizerTimeout),
        }
    }

    pub(super) fn clear_finalizer_timer(&mut self, row: u32) {
        if let Some(timer) = self.run.finalizer_timers.remove(&row) {
            self.timers.remove(timer);
        }
    }
}

/// Whether a node has ended with an unhandled failure, or has taken an edge to `fail`.
fn fails_section(section: &Section, node_no: NodeNo, node: &NodeRow) -> bool {
    let taken = match node.status {
        NodeStatus::Failed if !section.has_on_failure(node_no) => return true,
        NodeStatus::Failed => EdgeKind::OnFailure,
        NodeStatus::Succeeded => EdgeKind::Next,
        _ if node.end_reason.is_bypassed() => EdgeKind::Next,
        _ => return false,
    };
    section
        .edges(node_no)
        .iter()
        .any(|(kind, to)| kind == taken && section.kind(to) == NodeKind::Fail)
}
