//! Edges and joins: how the end of a node decides which successors run.
//!
//! When a node ends, all of its outgoing edges *end*, but only some are *taken*: `next` and `needs`
//! after a success, `on_failure` after a failure. A successor waits until all of its incoming edges
//! have ended. It runs if one was taken and all of its `needs` succeeded. Otherwise it is skipped,
//! which ends its own edges in turn.

use std::collections::BTreeSet;

use dagmar_common::graph::{EdgeKind, NodeKind};
use dagmar_common::ids::NodeNo;
use dagmar_common::record::{NodeStatus, StepState};
use dagmar_common::scope::ValueView;
use dagmar_common::time::Span;

use crate::rules::RunTurn;
use crate::state::frame::FrameFlags;
use crate::state::node::{EndReason, NONE, NodeFlags, NodeRow};
use crate::state::run::AgendaItem;

/// An ended node, as its successors see it.
struct EndedNode {
    no: NodeNo,
    state: StepState,
    /// In the state `UpstreamFailed`: the node that has failed.
    cause: NodeNo,
    view: ValueView,
    /// Whether the node was bypassed, so that its chain continues.
    is_bypassed: bool,
    /// The kind of edge, if any, that marks its target as part of a failure handler.
    handler_edge: Option<EdgeKind>,
}

/// The decision of a join whose edges have all ended.
enum JoinResult {
    Run,
    Skip(EndReason, u32),
}

impl RunTurn<'_> {
    /// Ends the edges out of `row`, from the given one on.
    pub(super) fn end_edges(&mut self, row: u32, from: u32, unit_limit: u32) {
        let source = self.ended_node(row);
        let frame = self.run.frames.get(self.run.nodes.get(row).frame);
        let first = frame.first_row;
        let section = frame.section;
        let mut edge = from;
        loop {
            let section = self.run.graph.graph.section(section);
            let edges = section.edges(source.no);
            let Some(&target) = edges.targets.get(edge as usize) else {
                return;
            };

            let kind = edges.kinds[edge as usize];
            let is_last = edge as usize + 1 == edges.targets.len();
            let incoming = section.incoming(target);
            let target_kind = section.kind(target);
            edge += 1;
            self.extend_view(first + target.0, &source.view);
            let successor = self.run.nodes.get_mut(first + target.0);
            source.deliver(successor, kind);
            let is_reached = successor.flags.has(NodeFlags::EDGE_TAKEN);
            // `fail_fast` must not wait for the other edges into `fail`: they come from the very
            // steps that it should stop.
            if target_kind == NodeKind::Fail && is_reached && self.run.graph.has_fail_fast {
                self.mark_failing(self.run.nodes.get(row).frame);
            }

            if self.run.nodes.get(first + target.0).ended_edges == incoming
                && self.may_proceed(first + target.0)
            {
                let join = self.evaluate_join(first + target.0);
                // A plain task only joins a queue. Others may end at once and add agenda items,
                // which go first: this keeps the agenda as short as the longest path.
                let only_enqueues = self.run.is_plain_task(target_kind)
                    && matches!(join, JoinResult::Run)
                    && self.run.condition(first + target.0).is_none()
                    && self.reusable_record(first + target.0).is_none();
                if !only_enqueues && !is_last {
                    self.run
                        .agenda
                        .push(AgendaItem::EndEdges { node: row, edge });
                }

                self.apply_join(first + target.0, join);
                if !only_enqueues {
                    return;
                }
                self.units += 1;
            }

            if is_last {
                return;
            }
            self.units += u32::from(edge.is_multiple_of(self.ruleset.edges_per_unit));
            if self.units >= unit_limit {
                self.run
                    .agenda
                    .push(AgendaItem::EndEdges { node: row, edge });
                return;
            }
        }
    }

    fn ended_node(&self, row: u32) -> EndedNode {
        let node = self.run.nodes.get(row);
        EndedNode {
            no: self.run.frames.get(node.frame).node(row),
            state: node.step_state(),
            cause: NodeNo(node.back_link),
            view: node.view.clone(),
            is_bypassed: node.end_reason.is_bypassed(),
            handler_edge: self.handler_edge(row),
        }
    }

    /// Replays the edges from all other ended nodes of the frame into the restarted `rows`.
    pub(super) fn replay_edges(&mut self, frame: u32, rows: &BTreeSet<u32>) {
        let graph = self.run.graph.clone();
        let row = self.run.frames.get(frame);
        let first = row.first_row;
        let section = graph.graph.section(row.section);
        for no in section.nodes().filter(|no| !rows.contains(&(first + no.0))) {
            if !self.run.nodes.get(first + no.0).status.has_ended() {
                continue;
            }

            let edges = section.edges(no).iter();
            for (kind, target) in edges.filter(|(_, target)| rows.contains(&(first + target.0))) {
                let source = self.ended_node(first + no.0);
                self.extend_view(first + target.0, &source.view);
                source.deliver(self.run.nodes.get_mut(first + target.0), kind);
            }
        }
    }

    /// Evaluates the join of a node once all of its edges have ended.
    fn evaluate_join(&self, row: u32) -> JoinResult {
        // A finalizer, or a condition that reads the states of steps, may want to run precisely
        // because a predecessor failed. So the condition decides, not the edges.
        let overrides_join = self.run.condition(row).is_some_and(|condition| {
            !condition.referenced_steps.is_empty() || condition.finalizer.is_some()
        });
        if overrides_join {
            JoinResult::Run
        } else {
            self.run.nodes.get(row).join_result()
        }
    }

    /// The kind of edge, if any, along which an ended node propagates [`NodeFlags::IN_HANDLER`].
    fn handler_edge(&self, row: u32) -> Option<EdgeKind> {
        let node = self.run.nodes.get(row);
        let is_halted = self
            .run
            .frames
            .get(node.frame)
            .flags
            .has(FrameFlags::STOPPED);
        let is_in_handler = node.flags.has(NodeFlags::IN_HANDLER);
        match node.status {
            NodeStatus::Failed if !is_halted || is_in_handler => Some(EdgeKind::OnFailure),
            NodeStatus::Succeeded if is_in_handler => Some(EdgeKind::Next),
            _ if is_in_handler && node.end_reason.is_bypassed() => Some(EdgeKind::Next),
            _ => None,
        }
    }

    fn apply_join(&mut self, row: u32, join: JoinResult) {
        match join {
            JoinResult::Run => self.run_node(row),
            JoinResult::Skip(reason, cause) => {
                self.end_node(row, NodeStatus::Skipped, reason, cause)
            }
        }
    }

    /// Starts a node whose join decided that it runs.
    pub(super) fn run_node(&mut self, row: u32) {
        if let Some(record) = self.reusable_record(row) {
            return self.reuse(row, &record);
        }

        // A composite of a retried run may contain results to reuse.
        let may_reuse = self.run.may_reuse_results()
            && !matches!(self.run.kind(row), NodeKind::Task(_) | NodeKind::Wait(_));
        if self.is_stopped(row) && !may_reuse {
            let status = match self.run.stop {
                Some(_) => NodeStatus::Cancelled,
                None => NodeStatus::Skipped,
            };
            return self.end_node(row, status, self.stop_reason(), NONE);
        }
        self.check_condition(row);
    }

    /// Starts a node whose condition holds.
    pub(super) fn start_node(&mut self, row: u32) {
        self.units += self.run.binding_units(row, self.ruleset);
        if let Err(error) = self.run.check_binding(row) {
            self.record_reason(row, error.to_string().into());
            return self.end_node(row, NodeStatus::Failed, EndReason::BindError, NONE);
        }
        if self.run.stop.is_some() {
            self.set_finalizer_timer(row);
        }

        match self.run.kind(row) {
            NodeKind::Task(_) => {
                self.start_polling(row);
                self.make_ready(row);
            }
            NodeKind::Wait(wait) => self.start_wait(row, wait),
            NodeKind::Stub | NodeKind::Success => {
                self.end_node(row, NodeStatus::Succeeded, EndReason::Normal, NONE);
            }
            NodeKind::Fail => {
                self.mark_failing(self.run.nodes.get(row).frame);
                self.end_node(row, NodeStatus::Succeeded, EndReason::Normal, NONE);
            }
            NodeKind::Composite(composite) => self.start_group(row, composite),
        }
    }

    /// Queues the node for a worker, behind all nodes that became ready earlier. If an exclusive
    /// process of the step may still run, the node first waits until that has stopped.
    pub fn make_ready(&mut self, row: u32) {
        if let Some(deadline) = self.lost_processes.deadline(self.run, row) {
            return self.back_off(row, Span(deadline.0 - self.entry.now.0));
        }
        let Some(task) = self.run.task_of(row) else {
            unreachable!("only a task waits for a worker")
        };

        *self.ready_sequence += 1;
        let queue = self.run.queue_index(row, task);
        self.run.enqueue(queue, row);
        let node = self.run.nodes.get_mut(row);
        let old_status = node.status;
        node.status = NodeStatus::Ready;
        node.at = *self.ready_sequence;
        self.report_status(row, old_status, NodeStatus::Ready);
        self.touch();
    }
}

impl EndedNode {
    fn deliver(&self, successor: &mut NodeRow, kind: EdgeKind) {
        successor.ended_edges += 1;
        successor.record_edge(kind, self);
        if self.is_bypassed && kind == EdgeKind::Next {
            successor.flags.set(NodeFlags::EDGE_TAKEN);
        }
        if self.handler_edge == Some(kind) {
            successor.flags.set(NodeFlags::IN_HANDLER);
        }
    }
}

impl NodeRow {
    /// Records how the source of one incoming edge ended.
    fn record_edge(&mut self, kind: EdgeKind, source: &EndedNode) {
        match (kind, source.state) {
            (EdgeKind::Next | EdgeKind::Needs, StepState::Succeeded)
            | (EdgeKind::OnFailure, StepState::Failed) => self.flags.set(NodeFlags::EDGE_TAKEN),
            (_, StepState::Failed) => self.record_upstream_failure(source.no),
            (_, StepState::UpstreamFailed) => self.record_upstream_failure(source.cause),
            _ => {}
        }

        if kind == EdgeKind::Needs && source.state != StepState::Succeeded {
            self.flags.set(NodeFlags::NEEDS_UNMET);
            // `back_link` names the cause of the skip, and a failure takes precedence.
            if !self.flags.has(NodeFlags::UPSTREAM_FAILED) {
                self.back_link = self.back_link.min(source.no.0);
            }
        }
    }

    /// Keeps the failed node that was declared first, regardless of which ended first.
    fn record_upstream_failure(&mut self, failed: NodeNo) {
        if !self.flags.has(NodeFlags::UPSTREAM_FAILED) || failed.0 < self.back_link {
            self.back_link = failed.0;
        }
        self.flags.set(NodeFlags::UPSTREAM_FAILED);
    }

    fn join_result(&self) -> JoinResult {
        let has_unmet_needs = self.flags.has(NodeFlags::NEEDS_UNMET);
        if self.flags.has(NodeFlags::EDGE_TAKEN) && !has_unmet_needs {
            JoinResult::Run
        } else if self.flags.has(NodeFlags::UPSTREAM_FAILED) {
            JoinResult::Skip(EndReason::UpstreamFailed, self.back_link)
        } else if has_unmet_needs {
            JoinResult::Skip(EndReason::UpstreamSkipped, self.back_link)
        } else {
            JoinResult::Skip(EndReason::NotReached, NONE)
        }
    }
}
