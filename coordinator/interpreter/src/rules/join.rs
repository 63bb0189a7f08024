//! Edges and joins: how the end of a node decides which successors run.
//!
//! When a node ends, all of its outgoing edges end too, but only some are taken: `next` and `needs`
//! after a success, `on_failure` after a failure. A successor waits until all of its incoming edges
//! have ended. It runs if one was taken and all of its `needs` succeeded. Otherwise it is skipped,
//! which ends its own edges in turn.

use std::ops::ControlFlow;

use dagmar_run_log::NodeStatus;
use dagmar_types::collections::SortedSet;
use dagmar_types::graph::{EdgeKind, NodeKind, StepState};
use dagmar_types::ids::NodeNo;
use dagmar_types::scope::ValueView;
use dagmar_types::time::Span;

use crate::rules::RunTurn;
use crate::state::node::{EndReason, NodeFlags, NodeRow};
use crate::state::run::AgendaItem;

/// An ended node, as its successors see it.
struct EndedNode {
    no: NodeNo,
    state: StepState,
    /// In the state `UpstreamFailed`: the node that has failed.
    cause: Option<NodeNo>,
    view: ValueView,
    /// Whether the node was skipped by its own condition, in which case `next` is still taken.
    is_bypassed: bool,
    /// The kind of edge, if any, that marks its target as part of a failure handler.
    handler_edge: Option<EdgeKind>,
}

/// The decision of a join whose edges have all ended.
pub(super) enum JoinResult {
    Run,
    /// The node is skipped, because no edge into it was taken.
    NotReached,
    /// The node is skipped because of the node `cause` in the same section.
    Skip {
        reason: EndReason,
        cause: Option<NodeNo>,
    },
}

impl RunTurn<'_> {
    /// Ends the edges out of `row`, starting with edge number `from`, and runs or skips each
    /// successor that waited for nothing else. This is a [scan](crate::rules), so it may pause.
    pub(super) fn end_edges(&mut self, row: u32, from: u32, unit_limit: u32) {
        let graph = self.run.graph.clone();
        let frame = self.run.nodes.get(row).frame;
        let section = graph.graph.section(self.run.frames.get(frame).section);
        let source = self.ended_node(row);
        let edges = section.edges(source.no);
        let edge_count = edges.targets.len() as u32;

        for edge in from..edge_count {
            let target = edges.targets[edge as usize];
            let target_row = self.run.frames.get(frame).row(target);
            self.deliver_edge(&source, edges.kinds[edge as usize], target_row);
            if section.kind(target) == NodeKind::Fail {
                self.fail_fast_if_reached(target_row);
            }

            let next = edge + 1;
            let rest = (next < edge_count).then_some(AgendaItem::EndEdges {
                node: row,
                edge: next,
            });
            let all_edges_ended =
                self.run.nodes.get(target_row).ended_edges == section.incoming(target);
            if all_edges_ended && self.may_proceed(target_row) {
                let join = self.evaluate_join(target_row);
                if self.apply_join(target_row, join, rest).is_break() {
                    return;
                }
            } else {
                // A stream can start while the edge from the step that feeds it is still pending.
                self.wake_stream(target_row);
            }

            if let Some(rest) = rest {
                self.count_visit(next);
                if self.units >= unit_limit {
                    return self.run.agenda.push(rest);
                }
            }
        }
    }

    /// Ends one edge: its target inherits the values of the source, and records how that ended.
    fn deliver_edge(&mut self, source: &EndedNode, kind: EdgeKind, target_row: u32) {
        self.extend_view(target_row, &source.view);
        source.deliver(self.run.nodes.get_mut(target_row), kind);
    }

    /// Fails a frame as soon as one edge into its `fail` node is taken. `fail_fast` must not wait
    /// for the other edges, because they come from the very steps that it should stop.
    fn fail_fast_if_reached(&mut self, fail_row: u32) {
        let node = self.run.nodes.get(fail_row);
        if node.flags.has(NodeFlags::EDGE_TAKEN) && self.run.graph.has_fail_fast {
            self.mark_failing(node.frame);
        }
    }

    fn ended_node(&self, row: u32) -> EndedNode {
        let node = self.run.nodes.get(row);
        EndedNode {
            no: self.run.frames.get(node.frame).node(row),
            state: node.step_state(),
            cause: node.skip_cause(),
            view: node.view.clone(),
            is_bypassed: node.end_reason.is_bypassed(),
            handler_edge: self.handler_edge(row),
        }
    }

    /// Replays the edges from all other ended nodes of the frame into the restarted `rows`.
    pub(super) fn replay_edges(&mut self, frame: u32, rows: &SortedSet<u32>) {
        let graph = self.run.graph.clone();
        let section = graph.graph.section(self.run.frames.get(frame).section);
        for no in section.nodes() {
            let source_row = self.run.frames.get(frame).row(no);
            if rows.contains(&source_row) || !self.run.nodes.get(source_row).status.has_ended() {
                continue;
            }

            for (kind, target) in section.edges(no).iter() {
                let target_row = self.run.frames.get(frame).row(target);
                if rows.contains(&target_row) {
                    let source = self.ended_node(source_row);
                    self.deliver_edge(&source, kind, target_row);
                }
            }
        }
    }

    /// Evaluates the join of a node once all of its edges have ended.
    fn evaluate_join(&self, row: u32) -> JoinResult {
        if self.condition_overrides_join(row) {
            JoinResult::Run
        } else {
            self.run.nodes.get(row).join_result()
        }
    }

    /// Whether the node's condition decides if it runs, whatever its edges say. A finalizer, or a
    /// condition that reads the states of steps, may want to run because a predecessor failed.
    pub(super) fn condition_overrides_join(&self, row: u32) -> bool {
        self.run.condition(row).is_some_and(|condition| {
            !condition.referenced_steps.is_empty() || condition.finalizer.is_some()
        })
    }

    /// The kind of edge, if any, along which an ended node propagates [`NodeFlags::IN_HANDLER`].
    fn handler_edge(&self, row: u32) -> Option<EdgeKind> {
        let node = self.run.nodes.get(row);
        let is_halted = self.run.frames.get(node.frame).is_halted();
        let is_in_handler = node.flags.has(NodeFlags::IN_HANDLER);
        match node.status {
            // A failure starts a new handler only until `fail_fast` has halted the frame.
            NodeStatus::Failed if !is_halted || is_in_handler => Some(EdgeKind::OnFailure),
            NodeStatus::Succeeded if is_in_handler => Some(EdgeKind::Next),
            _ if is_in_handler && node.end_reason.is_bypassed() => Some(EdgeKind::Next),
            _ => None,
        }
    }

    /// Runs or skips a node that a scan has reached, and returns whether the scan can go on.
    /// `rest_of_scan` is the agenda item that resumes the scan, if anything is left to visit.
    pub(super) fn apply_join(
        &mut self,
        row: u32,
        join: JoinResult,
        rest_of_scan: Option<AgendaItem>,
    ) -> ControlFlow<()> {
        if matches!(join, JoinResult::Run) && self.only_enqueues(row) {
            self.run_node(row);
            self.units += 1;
            return ControlFlow::Continue(());
        }

        // The node may end at once and push agenda items. The scan waits beneath them, so that the
        // graph is walked depth first and the agenda stays as short as the longest path.
        self.run.agenda.extend(rest_of_scan);
        // The section of a function that has made calls is running already.
        if let Some(group) = self.run.group_with_calls(row) {
            self.close_calls(group);
            return ControlFlow::Break(());
        }
        if self.join_stream(row, &join) {
            return ControlFlow::Break(());
        }
        match join {
            JoinResult::Run => self.run_node(row),
            JoinResult::NotReached => {
                self.end_node(row, NodeStatus::Skipped, EndReason::NotReached)
            }
            JoinResult::Skip { reason, cause } => {
                self.end_node_with_cause(row, NodeStatus::Skipped, reason, cause);
            }
        }
        ControlFlow::Break(())
    }

    /// Whether the node is a task that goes straight into a queue when it runs.
    fn only_enqueues(&self, row: u32) -> bool {
        self.run.is_plain_task(self.run.kind(row))
            && self.run.condition(row).is_none()
            && self.reusable_record(row).is_none()
            && self.run.refusal_inside_stream(row).is_none()
            && self.run.describe_missed_list(row).is_none()
    }

    /// Starts a node whose join decided that it runs.
    pub fn run_node(&mut self, row: u32) {
        self.restore_calls(row);
        if let Some(record) = self.reusable_record(row) {
            return self.reuse(row, &record);
        }

        // A retried run keeps its earlier results even if it is stopped. To reach them, it still
        // starts composites and the other nodes that neither execute nor wait.
        let may_reuse = self.run.may_reuse_results()
            && !matches!(self.run.kind(row), NodeKind::Task(_) | NodeKind::Wait(_));
        if self.is_stopped(row) && !may_reuse {
            let status = match self.run.stop {
                Some(_) => NodeStatus::Cancelled,
                None => NodeStatus::Skipped,
            };
            return self.end_node(row, status, self.stop_reason());
        }
        if let Some(refusal) = self.run.describe_missed_list(row) {
            self.record_reason(row, refusal.into());
            return self.end_node(row, NodeStatus::Failed, EndReason::BindError);
        }
        self.start_if_condition_holds(row);
    }

    /// Starts a node whose condition holds.
    pub(super) fn start_node(&mut self, row: u32) {
        self.units += self.run.binding_units(row, self.ruleset);
        if let Err(error) = self.run.check_binding(row) {
            self.record_reason(row, error.to_string().into());
            return self.end_node(row, NodeStatus::Failed, EndReason::BindError);
        }
        if let Some(refusal) = self.run.refusal_inside_stream(row) {
            self.record_reason(row, refusal.into());
            return self.end_node(row, NodeStatus::Failed, EndReason::BindError);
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
                self.end_node(row, NodeStatus::Succeeded, EndReason::Normal);
            }
            NodeKind::Fail => {
                self.mark_failing(self.run.nodes.get(row).frame);
                self.end_node(row, NodeStatus::Succeeded, EndReason::Normal);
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
        let old_status = self.run.nodes.get_mut(row).make_ready(*self.ready_sequence);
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
    /// Records how the source of one incoming edge ended, and which node to blame for a skip.
    fn record_edge(&mut self, kind: EdgeKind, source: &EndedNode) {
        match (kind, source.state) {
            (EdgeKind::Next | EdgeKind::Needs, StepState::Succeeded)
            | (EdgeKind::OnFailure, StepState::Failed) => self.flags.set(NodeFlags::EDGE_TAKEN),
            (_, StepState::Failed) => self.record_upstream_failure(source.no),
            (_, StepState::UpstreamFailed) => {
                if let Some(failed) = source.cause {
                    self.record_upstream_failure(failed);
                }
            }
            _ => {}
        }

        if kind == EdgeKind::Needs && source.state != StepState::Succeeded {
            self.record_unmet_need(source.no);
        }
    }

    /// Keeps the unmet need that was declared first, unless a failure is already the cause.
    fn record_unmet_need(&mut self, needed: NodeNo) {
        self.flags.set(NodeFlags::NEEDS_UNMET);
        let is_first = self.skip_cause().is_none_or(|cause| needed < cause);
        if is_first && !self.flags.has(NodeFlags::UPSTREAM_FAILED) {
            self.set_skip_cause(Some(needed));
        }
    }

    /// Keeps the failed node that was declared first, regardless of which ended first.
    fn record_upstream_failure(&mut self, failed: NodeNo) {
        let is_first = self.skip_cause().is_none_or(|cause| failed < cause);
        if !self.flags.has(NodeFlags::UPSTREAM_FAILED) || is_first {
            self.set_skip_cause(Some(failed));
        }
        self.flags.set(NodeFlags::UPSTREAM_FAILED);
    }

    pub(super) fn join_result(&self) -> JoinResult {
        let has_unmet_needs = self.flags.has(NodeFlags::NEEDS_UNMET);
        if self.flags.has(NodeFlags::EDGE_TAKEN) && !has_unmet_needs {
            JoinResult::Run
        } else if self.flags.has(NodeFlags::UPSTREAM_FAILED) {
            JoinResult::Skip {
                reason: EndReason::UpstreamFailed,
                cause: self.skip_cause(),
            }
        } else if has_unmet_needs {
            JoinResult::Skip {
                reason: EndReason::UpstreamSkipped,
                cause: self.skip_cause(),
            }
        } else {
            JoinResult::NotReached
        }
    }
}
