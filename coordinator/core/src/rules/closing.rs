//! Closing steps: `when: failure()` and `when: always()`, at the end of a section.
//!
//! Closing steps run after a stop, too, with one attempt and a time limit of their own.

use dagmar_common::graph::{Closing, EdgeKind, NodeKind};
use dagmar_common::ids::NodeNo;
use dagmar_common::record::NodeStatus;

use crate::rules::RunTurn;
use crate::state::frame::FrameFlags;
use crate::state::node::{EndReason, NONE, NodeFlags};
use crate::state::run::{AgendaItem, RunRow, StopReason};
use crate::state::timer::Due;

impl RunRow {
    /// Whether ready trials may be scheduled: never while paused. After a stop, only closing steps
    /// remain, and they may start once the sweep has ended all others.
    pub fn may_start(&self) -> bool {
        let is_sweep = |item: &AgendaItem| matches!(item, AgendaItem::Sweep { .. });
        match self.stop {
            None => self.paused.is_none(),
            Some(_) => !self.graph.closings.is_empty() && !self.agenda.iter().any(is_sweep),
        }
    }

    /// How the node at `row` closes its section, if it does.
    pub fn closing(&self, row: u32) -> Option<Closing> {
        self.condition(row)?.closing
    }

    /// Whether the closing steps of its section wait for the node at `row`.
    pub fn counts_towards_end(&self, row: u32) -> bool {
        let section = self.frames.get(self.nodes.get(row).frame).section;
        self.graph.closings.contains_key(&section)
            && !self.kind(row).is_terminal()
            && self.closing(row).is_none()
    }
}

impl RunTurn<'_> {
    /// Counts an ended step; the last one triggers the closing steps of its frame.
    pub(super) fn count_towards_end(&mut self, row: u32) {
        if self.run.counts_towards_end(row) {
            let frame = self.run.nodes.get(row).frame;
            let frame_row = self.run.frames.get_mut(frame);
            frame_row.steps_left -= 1;
            if frame_row.steps_left == 0 {
                self.close(frame);
            }
        }
    }

    /// Queues the closing steps last on the agenda, because an edge to `fail` may still be pending.
    pub(super) fn close(&mut self, frame: u32) {
        self.run.agenda.insert(0, AgendaItem::Close { frame, from: 0 });
    }

    /// Starts the closing steps one by one. All of them see the section as it was before the first:
    /// whether it fails, and its outputs.
    pub(super) fn start_next_closing_step(&mut self, frame: u32, from: u32) {
        let section = self.run.frames.get(frame).section;
        let graph = self.run.graph.clone();
        let Some(end) = graph.closings.get(&section) else { return };
        if from == 0 {
            let fails = self.fails_before_end(frame);
            let row = self.run.frames.get_mut(frame);
            if fails {
                row.flags.set(FrameFlags::FAILED_BEFORE_END);
            }
            let (first, mut result) = (row.first, row.result.clone());
            // Like failure handlers, closing steps see the files of failed steps.
            for no in graph.graph.section(section).nodes() {
                let node = self.run.nodes.get(first + no.0);
                if node.status == NodeStatus::Failed {
                    result = result.join(&node.view);
                }
            }
            for node in &end.closing {
                let node = self.run.nodes.get_mut(first + node.0);
                node.flags.set(NodeFlags::TAKEN);
                node.view = node.view.join(&result);
            }
        }
        let Some(node) = end.closing.get(from as usize) else { return };
        self.run.agenda.push(AgendaItem::Close { frame, from: from + 1 });
        let row = self.run.frames.get(frame).row(*node);
        let waiting = self.run.nodes.get(row);
        // An earlier closing step may have ended the last edge and already started it.
        let is_asked =
            waiting.status != NodeStatus::Waiting || waiting.flags.has(NodeFlags::DECIDING);
        let is_due = waiting.arrived == graph.graph.section(section).incoming(*node);
        if is_due && !is_asked {
            self.run_node(row);
        }
    }

    /// Whether the non-closing steps make the frame fail. The `FAILED` mark is not enough, because
    /// an ended closing step may have set it.
    fn fails_before_end(&mut self, frame: u32) -> bool {
        let row = self.run.frames.get(frame);
        let section = self.run.graph.graph.section(row.section);
        self.units += section.len() / self.ruleset.edges_per_unit;
        let fails = |no: NodeNo| {
            let node = self.run.nodes.get(row.row(no));
            let leads_to_fail = |kind| {
                let mut edges = section.edges(no).iter();
                edges.any(|(found, to)| found == kind && section.kind(to) == NodeKind::Fail)
            };
            match node.status {
                NodeStatus::Failed => {
                    !section.has_on_failure(no) || leads_to_fail(EdgeKind::OnFailure)
                }
                NodeStatus::Succeeded => leads_to_fail(EdgeKind::Next),
                _ => node.why.is_bypassed() && leads_to_fail(EdgeKind::Next),
            }
        };
        let closes = |no| self.run.closing(row.row(no)).is_some();
        section.nodes().any(|no| !section.kind(no).is_terminal() && !closes(no) && fails(no))
    }

    /// Whether a node whose edges have all ended may proceed; a closing step may also have to wait
    /// for its section.
    pub(super) fn may_proceed(&self, row: u32) -> bool {
        let ends_section = self.run.condition(row).is_some_and(|condition| condition.ends_section);
        !ends_section || self.run.nodes.get(row).flags.has(NodeFlags::TAKEN)
    }

    /// Whether the node is a closing step or nested in one.
    pub(super) fn is_closing(&self, row: u32) -> bool {
        let frame = self.run.nodes.get(row).frame;
        let is_inside = self.run.frames.get(frame).flags.has(FrameFlags::CLOSING);
        is_inside || self.run.closing(row).is_some()
    }

    /// Whether this node runs even after a stop.
    pub(super) fn closes_after_stop(&self, row: u32) -> bool {
        let frame = self.run.nodes.get(row).frame;
        let around = self.run.frames.get(frame);
        if around.flags.has(FrameFlags::CLOSING) {
            // Time limits and `fail_fast` halt a closing composite like any other.
            let group = self.run.groups.get(around.group);
            return !group.is_halted && self.closes_after_stop(group.node);
        }
        let Some(closing) = self.run.closing(row) else { return false };
        let is_match = match self.run.stop {
            Some(StopReason::Cancelled { .. }) => closing == Closing::Always,
            Some(StopReason::TimeLimit) | None => true,
        };
        is_match && !self.run.is_force_cancelled && self.has_started(frame)
    }

    /// Whether anything in the frame was started before it was stopped.
    fn has_started(&self, frame: u32) -> bool {
        let row = self.run.frames.get(frame);
        let section = self.run.graph.graph.section(row.section);
        let started = |node: NodeNo| {
            let (kind, node) = (section.kind(node), self.run.nodes.get(row.row(node)));
            let has_run = matches!(node.status, NodeStatus::Succeeded | NodeStatus::Failed);
            let has_frames = matches!(kind, NodeKind::Composite(_)) && node.link != NONE;
            !kind.is_terminal() && (has_run || has_frames || node.fence != 0)
        };
        section.nodes().any(started)
    }

    /// Sets the time limit of a closing step of a stopped run, including its wait for a worker.
    pub(super) fn limit_closing(&mut self, row: u32) {
        if self.run.closing(row).is_none() || self.run.closing_timers.contains_key(&row) {
            return;
        }
        let own = self.run.task_of(row).and_then(|task| self.run.graph.graph.task(task).time_limit);
        let limit = own.unwrap_or(self.ruleset.closing_time);
        let due = Due::Closing { run: self.run.number, node: row };
        let timer = self.timers.set(self.entry.now + limit, due);
        self.run.closing_timers.insert(row, timer);
    }

    /// Handles a closing step's timeout: it ends if it is waiting, and is cancelled if it is
    /// running.
    pub fn closing_timed_out(&mut self, row: u32) {
        self.run.closing_timers.remove(&row);
        match self.run.nodes.get(row).status {
            NodeStatus::Leased if self.run.task_of(row).is_some() => self.cancel_trial(row),
            NodeStatus::Leased => self.halt_group(self.run.nodes.get(row).link),
            status if status.has_ended() => {}
            _ => self.end_waiting(row, NodeStatus::Cancelled, EndReason::ClosingTimeout),
        }
    }

    pub(super) fn forget_closing_timer(&mut self, row: u32) {
        if let Some(timer) = self.run.closing_timers.remove(&row) {
            self.timers.remove(timer);
        }
    }
}
