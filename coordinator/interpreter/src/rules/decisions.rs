//! Decision requests: a node waits until its `when` is evaluated, its section compiled, its items
//! computed, or its approval decided.
//!
//! All of that happens outside `apply`, so the decision enters the log as a command. A new leader
//! receives all pending requests again.

use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_run_log::{ApprovalDecision, NodeStatus};
use dagmar_state_types::effect::Effect;
use dagmar_state_types::payload::Payload;
use dagmar_types::collections::SortedMap;
use dagmar_types::collections::map::Entry;
use dagmar_types::graph::{Condition, EdgeKind, NodeKind};
use dagmar_types::ids::Digest;
use dagmar_types::scope::Scope;
use dagmar_types::time::WallTime;
use dagmar_types::value::Value;

use crate::rules::RunTurn;
use crate::state::footprint;
use crate::state::node::{EndReason, NodeFlags};
use crate::state::run::RunRow;

/// The result of a node's decision request.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum NodeDecision {
    /// The node starts: its condition holds.
    True,
    /// A user's decision on an approval node.
    Approval(ApprovalDecision),
    False,
    /// The condition, the section or the items cannot be computed; the node fails with this reason.
    Error(Arc<str>),
    /// The encoded graph of a section that a step generated.
    Section(Payload),
    /// The items of a map, as a JSON list.
    Items(Payload),
    /// The time for which a step with `at` waits.
    WaitUntil(WallTime),
    /// The condition reads a step in the state `upstream_failed`, which it does not name.
    Blocked,
    /// The result of the step's child run, as JSON.
    ChildResult(Payload),
}

impl NodeDecision {
    pub fn estimated_size(&self) -> usize {
        match self {
            NodeDecision::Error(text) => text.len(),
            NodeDecision::Approval(approval) => approval.user.len() + approval.comment.len(),
            NodeDecision::Section(payload)
            | NodeDecision::Items(payload)
            | NodeDecision::ChildResult(payload) => payload.estimated_size(),
            _ => 0,
        }
    }
}

impl RunRow {
    /// The condition of the node at `row`.
    pub fn condition(&self, row: u32) -> Option<&Condition> {
        if self.graph.graph.conditions.is_empty() {
            return None;
        }
        let (section, node) = self.locate(row);
        self.graph.graph.condition(section, node)
    }
}

impl RunTurn<'_> {
    /// Adds or replaces parameters of a run that has not started, with what the leader has resolved.
    pub fn add_parameters(&mut self, added: impl IntoIterator<Item = (Arc<str>, Value)>) {
        let mut values = SortedMap::new();
        let submitted = &self.run.initial_scope.overlay;
        submitted.for_each_value(&mut |name, _, value| {
            values.insert(name.clone(), value.clone());
        });
        for (name, value) in added {
            self.charge(footprint::of_value(&name, &value));
            values.insert(name, value);
        }

        let mut overlay = self.run.initial_scope.overlay.files();
        for (name, value) in values {
            overlay = overlay.with(&name, 0, value);
        }
        let base = None;
        self.run.initial_scope = Arc::new(Scope { overlay, base });
    }

    /// Stores the items that the leader has computed for the request with this digest.
    pub fn add_list(&mut self, request: Digest, text: String) {
        if let Entry::Vacant(list) = self.run.lists.entry(request) {
            let bytes = footprint::ENTRY + text.len() as u64;
            list.insert(Value::from_raw_json(text));
            self.charge(bytes);
        }
    }

    /// Requests the evaluation of the node's condition, or starts the node if it has none.
    pub(super) fn start_if_condition_holds(&mut self, row: u32) {
        let Some(condition) = self.run.condition(row) else {
            return self.start_node(row);
        };
        // A condition without an expression stands for `enabled: false`.
        if condition.when.is_none() {
            return self.end_node(row, NodeStatus::Skipped, EndReason::Disabled);
        }
        self.request_decision(row);
    }

    /// Makes an approval node wait for a user.
    pub(super) fn await_approval(&mut self, row: u32) {
        self.run.awaiting_approval.insert(row);
        self.out.effects.push(Effect::AwaitsApproval {
            run: self.run.number,
            node: row,
        });
        self.request_decision(row);
        self.report_wait(row);
    }

    /// Requests the generated section or the items of the composite at `row`.
    pub fn request_content(&mut self, row: u32) {
        self.run.awaiting_content.insert(row);
        self.request_decision(row);
    }

    /// Asks the leader to decide. An answer must repeat the request's new sequence number
    /// (`ticket`), so that a late one cannot reach another node that reuses this row.
    pub fn request_decision(&mut self, row: u32) {
        *self.ready_sequence += 1;
        let node = self.run.nodes.get_mut(row);
        node.flags.set(NodeFlags::DECIDING);
        node.set_decision_ticket(*self.ready_sequence);
        self.run.deciding.insert(row);
        self.out.effects.push(Effect::Decide {
            run: self.run.number,
            node: row,
        });
    }

    /// Applies the decision for a pending request.
    pub fn apply_decision(&mut self, row: u32, decision: NodeDecision) {
        let was_content_request = self.run.awaiting_content.contains(&row);
        // A wait for a wall time stays pending, so that each new leader sets its timer again.
        if !matches!(decision, NodeDecision::WaitUntil(_)) {
            self.clear_decision_request(row);
        }
        if let Some(group) = self.run.group_with_calls(row) {
            return self.on_definition_decided(group, decision);
        }
        if self.decide_stream(row, &decision) {
            return;
        }

        match decision {
            NodeDecision::WaitUntil(time) => self.wait_until(row, time),
            NodeDecision::Error(error) if self.run.waits.contains_key(&row) => {
                self.finish_wait(row, NodeStatus::Failed, error);
            }
            NodeDecision::Approval(approval) => {
                let status = if approval.is_approved {
                    NodeStatus::Succeeded
                } else {
                    NodeStatus::Failed
                };
                let path: Arc<str> = self.run.path(row).into();
                let text = path.len() + approval.user.len() + approval.comment.len();
                self.charge(2 * footprint::ENTRY + text as u64);
                self.run.approvals.insert(path, approval);
                self.end_node(row, status, EndReason::ApprovalDecided);
            }
            NodeDecision::True | NodeDecision::Section(_) | NodeDecision::Items(_) => {
                self.start_node(row)
            }
            NodeDecision::ChildResult(payload) => self.on_child_result(row, payload),
            NodeDecision::False => self.skip_for_false_condition(row),
            NodeDecision::Blocked => self.skip_blocked(row),
            NodeDecision::Error(error) => {
                self.record_reason(row, error);
                let reason = match self.run.composite_at(row) {
                    Some(composite) if was_content_request && composite.is_map() => {
                        EndReason::ItemsError
                    }
                    Some(_) if was_content_request => EndReason::SectionError,
                    _ => EndReason::ConditionError,
                };
                self.end_node(row, NodeStatus::Failed, reason);
            }
        }
    }

    fn skip_for_false_condition(&mut self, row: u32) {
        let node = self.run.nodes.get(row);
        let follows_failure = node.flags.has(NodeFlags::UPSTREAM_FAILED);
        let cause = node.skip_cause();
        if self.is_bypassed_when_false(row) {
            self.end_node(row, NodeStatus::Skipped, EndReason::Bypassed);
        } else if follows_failure && self.run.finalizer(row).is_none() {
            // Otherwise a condition would hide the failure from the conditions downstream.
            self.end_node_with_cause(row, NodeStatus::Skipped, EndReason::UpstreamFailed, cause);
        } else {
            self.end_node(row, NodeStatus::Skipped, EndReason::ConditionFalse);
        }
    }

    /// Skips a node whose condition reads a step that an upstream failure has kept from running.
    fn skip_blocked(&mut self, row: u32) {
        let node = self.run.nodes.get(row);
        if !node.flags.has(NodeFlags::UPSTREAM_FAILED) {
            // A graph from another compiler can lack the edge from a step that its condition reads.
            return self.skip_for_false_condition(row);
        }

        // A blocked node normally ends its chain. A chain that leads to `fail` must continue,
        // however, or the run would succeed.
        let reason = if self.is_bypassed_when_false(row) && self.chain_ends_in_fail(row) {
            EndReason::BlockedBeforeFail
        } else {
            EndReason::Blocked
        };
        let cause = node.skip_cause();
        self.end_node_with_cause(row, NodeStatus::Skipped, reason, cause);
    }

    fn chain_ends_in_fail(&self, row: u32) -> bool {
        let (section, mut node) = self.run.locate(row);
        let section = self.run.graph.graph.section(section);
        loop {
            let mut edges = section.edges(node).iter();
            match edges.find(|(kind, _)| *kind == EdgeKind::Next) {
                Some((_, next)) => node = next,
                None => return section.kind(node) == NodeKind::Fail,
            }
        }
    }

    /// Stores the text that explains the end of a node. Returns its key, the path of the node.
    pub(super) fn record_reason(&mut self, row: u32, reason: Arc<str>) -> Arc<str> {
        let path: Arc<str> = self.run.path(row).into();
        self.charge(footprint::ENTRY + (path.len() + reason.len()) as u64);
        self.run.decision_errors.insert(path.clone(), reason);
        path
    }

    /// Whether the node takes its `next` edge if its condition is false. It does if its chain has
    /// reached it. That is certain unless the condition overrides the join, because only such a
    /// condition is evaluated when no edge was taken.
    fn is_bypassed_when_false(&self, row: u32) -> bool {
        if !self.condition_overrides_join(row) {
            return true;
        }
        let (section, node) = self.run.locate(row);
        let is_head = self.run.graph.graph.section(section).is_head(node);
        !is_head && self.run.nodes.get(row).flags.has(NodeFlags::EDGE_TAKEN)
    }

    pub(super) fn clear_decision_request(&mut self, row: u32) {
        self.run.deciding.remove(&row);
        self.run.awaiting_content.remove(&row);
        self.run.awaiting_approval.remove(&row);
        let node = self.run.nodes.get_mut(row);
        node.flags.clear(NodeFlags::DECIDING);
        node.clear_decision_ticket();
    }
}
