//! A step's request for a decision of the leader, with everything that the decision depends on.
//!
//! Evaluating a `when`, compiling a generated section or listing map items cannot happen inside
//! `apply`. It emits `Effect::Decide` instead; the leader fetches the inputs here, computes the
//! answer, and proposes `Command::Decided`.

use dagmar_run_log::NodeStatus;
use dagmar_types::collections::SortedSet;
use dagmar_types::graph::{CompositeMode, Section, SectionDefaults, StepState};
use dagmar_types::ids::{NodeNo, RunId, RunNo};
use dagmar_types::map_items::ItemsRequest;
use dagmar_types::scope::Scope;
use dagmar_types::value::Value;

use crate::rules::failure_causes;
use crate::state::frame::FrameFlags;
use crate::state::run::{RunRow, StopReason};
use crate::state::scope;

/// A pending decision request.
#[derive(Clone, Debug)]
pub struct DecisionRequest {
    pub run: RunNo,
    pub node: u32,
    /// Identifies this request in the decision, since rows are reused.
    pub ticket: u64,
    pub kind: DecisionKind,
}

#[derive(Clone, Debug)]
pub enum DecisionKind {
    /// The value of a condition.
    Condition {
        when: String,
        parameters: Scope,
        /// The states that the expression names.
        states: Vec<(String, StepState)>,
        /// The value of `failure()`.
        has_failed: bool,
    },
    /// A user's decision, for which the leader does nothing.
    Approval { message: String },
    /// The time that this text stands for.
    Time(String),
    /// A run to submit. Only a failure to do so is a decision.
    Child(Box<super::ChildRequest>),
    /// The result of a child run that has succeeded.
    ChildResult {
        child: RunId,
        /// Whether every task of the parent is a Python function.
        is_all_python: bool,
    },
    /// The items of a map that does not simply iterate over a list in the state.
    Items(ItemsRequest),
    /// The graph of a section that a step generated.
    Section {
        value: Value,
        defaults: Box<SectionDefaults>,
    },
}

impl RunRow {
    /// The decision request of the node at this row; None if it is no longer pending.
    pub fn decision_request(&self, node: u32) -> Option<DecisionRequest> {
        if !self.deciding.contains(&node) {
            return None;
        }

        let kind = if let Some(message) = self.approval_message(node) {
            DecisionKind::Approval { message }
        } else if self.waits.contains_key(&node) {
            self.wait_decision(node)?
        } else if self.awaiting_content.contains(&node) {
            content_decision(self, node)?
        } else {
            condition_decision(self, node)?
        };
        Some(DecisionRequest {
            run: self.number,
            node,
            ticket: self.nodes.get(node).decision_ticket(),
            kind,
        })
    }
}

/// The decision that gives a composite its items or its generated section.
fn content_decision(run: &RunRow, node: u32) -> Option<DecisionKind> {
    if let Some(items) = run.items_request(node) {
        return Some(DecisionKind::Items(items));
    }

    let CompositeMode::Dynamic { defaults, .. } = &run.composite_at(node)?.mode else {
        return None;
    };
    Some(DecisionKind::Section {
        value: run.section_source(node)?,
        defaults: Box::new(defaults.clone()),
    })
}

fn condition_decision(run: &RunRow, node: u32) -> Option<DecisionKind> {
    let condition = run.condition(node)?;
    let frame = run.frames.get(run.nodes.get(node).frame);
    let section = run.graph.graph.section(condition.section);
    let state = |node_no: &NodeNo| {
        let state = run.nodes.get(frame.row(*node_no)).step_state();
        (section.name(*node_no).to_owned(), state)
    };

    let when = condition.when.clone()?;
    // The upstream search reads the whole section, so skip it unless `when` may call `failure()`.
    let needs_failure = when.contains("failure");
    Some(DecisionKind::Condition {
        parameters: scope::of_node(run, node),
        states: condition.referenced_steps.iter().map(state).collect(),
        has_failed: if condition.ends_section {
            section_has_failed(run, node)
        } else {
            needs_failure && has_upstream_failure(run, node, section)
        },
        when,
    })
}

/// Whether the section of a node failed, ignoring finalizers.
fn section_has_failed(run: &RunRow, node: u32) -> bool {
    let frame = run.frames.get(run.nodes.get(node).frame);
    frame.flags.has(FrameFlags::FAILED_BEFORE_FINALIZERS)
        || matches!(
            run.stop,
            Some(StopReason::TimeLimit | StopReason::StateLimit { .. } | StopReason::Error { .. })
        )
}

/// Whether a cause of failure is among the steps that lead to this node.
fn has_upstream_failure(run: &RunRow, node: u32, section: &Section) -> bool {
    let frame = run.frames.get(run.nodes.get(node).frame);
    let incoming = section.incoming_edges();

    let status = |node_no: NodeNo| run.nodes.get(frame.row(node_no)).status;
    let led_to_fail = failure_causes(section, status);
    let is_cause = |node_no: NodeNo| {
        // A failure handler absorbs the failure, unless its chain has ended in a `fail` node.
        let is_unhandled = !section.has_on_failure(node_no) || led_to_fail.contains(&node_no);
        // A step that ends its section, such as a finalizer, follows all other steps without having
        // edges from them. So any failure in the section is upstream of it.
        let ends_section = run.graph.graph.ends_section(frame.section, node_no);
        status(node_no) == NodeStatus::Cancelled
            || (status(node_no) == NodeStatus::Failed && is_unhandled)
            || (ends_section && section_has_failed(run, frame.row(node_no)))
    };

    let mut visited = SortedSet::new();
    let mut stack = vec![frame.node(node)];
    while let Some(node_no) = stack.pop() {
        for (_, from) in &incoming[node_no.0 as usize] {
            if is_cause(*from) {
                return true;
            }
            if visited.insert(*from) {
                stack.push(*from);
            }
        }
    }
    false
}
