//! Edges and joins: how the end of a node decides which successors run.

use std::collections::BTreeSet;

use dagmar_common::graph::{EdgeKind, NodeKind};
use dagmar_common::ids::NodeNo;
use dagmar_common::record::NodeStatus;
use dagmar_common::view::View;

use crate::rules::RunTurn;
use crate::state::frame::FrameFlags;
use crate::state::node::{EndReason, NONE, NodeFlags, NodeRow};
use crate::state::run::AgendaItem;

/// An ended node, as its successors see it.
struct Source {
    no: NodeNo,
    status: NodeStatus,
    view: View,
    /// Whether the node was bypassed, so that its chain continues.
    is_bypassed: bool,
    /// The kind of edge, if any, that marks its target as part of a failure handler.
    handles: Option<EdgeKind>,
}

/// The decision of a join whose edges have all ended.
enum Decision {
    Run,
    Skip(EndReason, u32),
}

impl RunTurn<'_> {
    /// Ends the edges out of `row`, from the given one on.
    pub(super) fn end_edges(&mut self, row: u32, from: u32, end: u32) {
        let source = self.source(row);
        let frame = self.run.frames.get(self.run.nodes.get(row).frame);
        let (first, section) = (frame.first, frame.section);
        let mut edge = from;
        loop {
            let section = self.run.graph.graph.section(section);
            let edges = section.edges(source.no);
            let Some(&target) = edges.targets.get(edge as usize) else { return };
            let kind = edges.kinds[edge as usize];
            let is_last = edge as usize + 1 == edges.targets.len();
            let incoming = section.incoming(target);
            let target_kind = section.kind(target);
            edge += 1;
            let successor = self.run.nodes.get_mut(first + target.0);
            source.deliver(successor, kind);
            let is_reached = successor.flags.has(NodeFlags::TAKEN);
            if target_kind == NodeKind::Fail && is_reached && self.run.graph.may_halt {
                self.will_fail(self.run.nodes.get(row).frame);
            }
            if self.run.nodes.get(first + target.0).arrived == incoming
                && self.may_proceed(first + target.0)
            {
                let decision = self.decision(first + target.0);
                // A task only joins a queue. Any other node may end at once and add agenda items,
                // which go first: this keeps the agenda as short as the longest path.
                let stays = matches!(target_kind, NodeKind::Task(_))
                    && matches!(decision, Decision::Run)
                    && self.run.condition(first + target.0).is_none()
                    && self.reusable_record(first + target.0).is_none();
                if !stays && !is_last {
                    self.run.agenda.push(AgendaItem::Ended { node: row, edge });
                }
                self.decide(first + target.0, decision);
                if !stays {
                    return;
                }
                self.units += 1;
            }
            if is_last {
                return;
            }
            self.units += u32::from(edge.is_multiple_of(self.ruleset.edges_per_unit));
            if self.units >= end {
                self.run.agenda.push(AgendaItem::Ended { node: row, edge });
                return;
            }
        }
    }

    fn source(&self, row: u32) -> Source {
        let node = self.run.nodes.get(row);
        Source {
            no: self.run.frames.get(node.frame).node(row),
            status: node.status,
            view: node.view.clone(),
            is_bypassed: node.why.is_bypassed(),
            handles: self.handles(row),
        }
    }

    /// Replays the edges from all other ended nodes of the frame into the restarted `rows`.
    pub(super) fn replay_edges(&mut self, frame: u32, rows: &BTreeSet<u32>) {
        let graph = self.run.graph.clone();
        let (first, section) = {
            let row = self.run.frames.get(frame);
            (row.first, graph.graph.section(row.section))
        };
        for no in section.nodes().filter(|no| !rows.contains(&(first + no.0))) {
            let has_ended = self.run.nodes.get(first + no.0).status.has_ended();
            let edges = section.edges(no).iter().filter(|_| has_ended);
            for (kind, target) in edges.filter(|(_, target)| rows.contains(&(first + target.0))) {
                let source = self.source(first + no.0);
                source.deliver(self.run.nodes.get_mut(first + target.0), kind);
            }
        }
    }

    /// Evaluates the join of a node once all of its edges have ended.
    fn decision(&mut self, row: u32) -> Decision {
        let overrides_join = self
            .run
            .condition(row)
            .is_some_and(|condition| !condition.states.is_empty() || condition.closing.is_some());
        let decision = self.run.nodes.get_mut(row).decision();
        if overrides_join { Decision::Run } else { decision }
    }

    /// The kind of edge, if any, along which an ended node propagates [`NodeFlags::HANDLES`].
    fn handles(&self, row: u32) -> Option<EdgeKind> {
        let node = self.run.nodes.get(row);
        let is_halted = self.run.frames.get(node.frame).flags.has(FrameFlags::STOPPED);
        let is_spared = node.flags.has(NodeFlags::HANDLES);
        match node.status {
            NodeStatus::Failed if !is_halted || is_spared => Some(EdgeKind::OnFailure),
            NodeStatus::Succeeded if is_spared => Some(EdgeKind::Next),
            _ => None,
        }
    }

    fn decide(&mut self, row: u32, decision: Decision) {
        match decision {
            Decision::Run => self.run_node(row),
            Decision::Skip(why, cause) => self.end_node(row, NodeStatus::Skipped, why, cause),
        }
    }

    /// Starts a node whose join decided that it runs.
    pub(super) fn run_node(&mut self, row: u32) {
        if let Some(record) = self.reusable_record(row) {
            return self.reuse(row, &record);
        }
        // A composite of a retried run may contain results to reuse.
        let may_reuse = self.run.imported.is_some()
            && !matches!(self.run.kind(row), NodeKind::Task(_) | NodeKind::Approval(_));
        if self.is_stopped(row) && !may_reuse {
            let status = match self.run.stop {
                Some(_) => NodeStatus::Cancelled,
                None => NodeStatus::Skipped,
            };
            return self.end_node(row, status, self.why_stopped(), NONE);
        }
        self.ask(row);
    }

    /// Starts a node whose condition holds.
    pub(super) fn start_node(&mut self, row: u32) {
        if self.run.stop.is_some() {
            self.limit_closing(row);
        }
        match self.run.kind(row) {
            NodeKind::Task(_) => self.make_ready(row),
            NodeKind::Approval(_) => self.await_approval(row),
            NodeKind::Stub | NodeKind::Success => {
                self.end_node(row, NodeStatus::Succeeded, EndReason::Plain, NONE);
            }
            NodeKind::Fail => {
                self.will_fail(self.run.nodes.get(row).frame);
                self.end_node(row, NodeStatus::Succeeded, EndReason::Plain, NONE);
            }
            NodeKind::Composite(composite) => self.start_group(row, composite),
        }
    }

    /// Queues the node for a worker, behind all nodes that became ready earlier.
    pub fn make_ready(&mut self, row: u32) {
        let Some(task) = self.run.task_of(row) else {
            unreachable!("only a task waits for a worker")
        };
        *self.ready_sequence += 1;
        let queue = self.run.queue_index(row, task);
        self.run.enqueue(queue, row);
        let node = self.run.nodes.get_mut(row);
        let before = node.status;
        node.status = NodeStatus::Ready;
        node.at = *self.ready_sequence;
        self.report(row, before, NodeStatus::Ready);
        self.touch();
    }
}

impl Source {
    fn deliver(&self, successor: &mut NodeRow, kind: EdgeKind) {
        successor.arrived += 1;
        if !self.view.is_empty() {
            successor.view = successor.view.join(&self.view);
        }
        successor.edge_ended(kind, self.status, self.no);
        if self.is_bypassed && kind == EdgeKind::Next {
            successor.flags.set(NodeFlags::TAKEN);
        }
        if self.handles == Some(kind) {
            successor.flags.set(NodeFlags::HANDLES);
        }
    }
}

impl NodeRow {
    /// Records how the source of one incoming edge ended.
    fn edge_ended(&mut self, kind: EdgeKind, source: NodeStatus, no: NodeNo) {
        match (kind, source) {
            (EdgeKind::Next | EdgeKind::Needs, NodeStatus::Succeeded)
            | (EdgeKind::OnFailure, NodeStatus::Failed) => self.flags.set(NodeFlags::TAKEN),
            (EdgeKind::Next | EdgeKind::OnFailure | EdgeKind::State, _) => {}
            (EdgeKind::Needs, NodeStatus::Failed) => {
                // Report the source that was declared first, regardless of which ended first.
                let is_first = !self.flags.has(NodeFlags::NEEDS_FAILED);
                self.other = if is_first { no.0 } else { self.other.min(no.0) };
                self.flags.set(NodeFlags::NEEDS_FAILED);
            }
            (EdgeKind::Needs, _) => {
                if !self.flags.has(NodeFlags::NEEDS_FAILED) {
                    self.other = self.other.min(no.0);
                }
                self.flags.set(NodeFlags::NEEDS_SKIPPED);
            }
        }
    }

    fn decision(&mut self) -> Decision {
        let cause = std::mem::replace(&mut self.other, NONE);
        if self.flags.has(NodeFlags::NEEDS_FAILED) {
            Decision::Skip(EndReason::UpstreamFailed, cause)
        } else if self.flags.has(NodeFlags::NEEDS_SKIPPED) {
            Decision::Skip(EndReason::UpstreamSkipped, cause)
        } else if self.flags.has(NodeFlags::TAKEN) {
            Decision::Run
        } else {
            Decision::Skip(EndReason::NotReached, NONE)
        }
    }
}
