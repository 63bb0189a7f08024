//! Conditions, which together with the edges decide whether a node runs.
//!
//! A condition is a step's `when`. It can let a finalizer, such as a cleanup step, run even after a
//! failure. Few nodes have a condition, so they are kept in a sorted table of the graph instead of
//! a column of each section.

use bincode::{Decode, Encode};

use super::decode_error::malformed;
use super::{DecodeError, EdgeKind, Graph, NodeKind, VerifyError, wire};
use crate::ids::{NodeNo, SectionNo};
use crate::limits::CONDITION_BYTES_MAX;

/// The condition of one node. Graphs keep them in order of section and node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    pub section: SectionNo,
    pub node: NodeNo,
    /// A CEL expression; None if the node is disabled.
    pub when: Option<String>,
    /// The steps whose states the expression refers to. If there are any, the node waits for them,
    /// and the condition overrides its other edges.
    pub referenced_steps: Vec<NodeNo>,
    /// Set for a finalizer, which runs after its predecessors or its whole section.
    pub finalizer: Option<FinalizerKind>,
    /// A finalizer without `needs`: it waits for all steps of its section except finalizers.
    pub ends_section: bool,
}

/// When a finalizer runs after its run was stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FinalizerKind {
    /// It runs if the run has exceeded its time limit, which is a failure, but not after a cancel.
    OnFailure,
    /// It also runs if the run was cancelled.
    Always,
}

/// What a condition reads as `steps.NAME.state`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum StepState {
    Succeeded,
    Failed,
    /// Skipped after the failure of a step before it, however far upstream.
    UpstreamFailed,
    /// Skipped for any other reason.
    Skipped,
    Cancelled,
    Running,
}

impl StepState {
    pub const ALL: [StepState; 6] = [
        StepState::Succeeded,
        StepState::Failed,
        StepState::UpstreamFailed,
        StepState::Skipped,
        StepState::Cancelled,
        StepState::Running,
    ];

    pub fn name(self) -> &'static str {
        match self {
            StepState::Succeeded => "succeeded",
            StepState::Failed => "failed",
            StepState::UpstreamFailed => "upstream_failed",
            StepState::Skipped => "skipped",
            StepState::Cancelled => "cancelled",
            StepState::Running => "running",
        }
    }
}

impl Graph {
    /// The condition of a node, if it has one.
    pub fn condition(&self, section: SectionNo, node: NodeNo) -> Option<&Condition> {
        if self.conditions.is_empty() {
            return None;
        }
        let index = self
            .conditions
            .binary_search_by_key(&(section, node), Condition::sort_key);
        index.ok().map(|index| &self.conditions[index])
    }

    pub fn is_finalizer(&self, section: SectionNo, node: NodeNo) -> bool {
        self.condition(section, node)
            .is_some_and(|condition| condition.finalizer.is_some())
    }

    /// The nodes of a section for which [`Self::ends_section`] holds.
    pub fn ending_finalizers(&self, section: SectionNo) -> impl Iterator<Item = NodeNo> {
        self.conditions
            .iter()
            .filter(move |condition| condition.section == section && condition.ends_section)
            .map(|condition| condition.node)
    }

    /// Whether a node is a finalizer that waits for all regular steps of its section.
    pub fn ends_section(&self, section: SectionNo, node: NodeNo) -> bool {
        self.condition(section, node)
            .is_some_and(|condition| condition.ends_section)
    }

    /// The sections must be verified first, because their edges and waits are looked up unchecked.
    pub(super) fn verify_conditions(&self) -> Result<(), VerifyError> {
        let violation = |index: usize, rule| Err(VerifyError::Condition { index, rule });
        for (index, condition) in self.conditions.iter().enumerate() {
            if index > 0 && self.conditions[index - 1].sort_key() >= condition.sort_key() {
                return violation(index, "is out of order");
            }

            let section = self.sections.get(condition.section.0 as usize);
            let Some(section) = section.filter(|section| condition.node.0 < section.len()) else {
                return violation(index, "belongs to no node");
            };
            if section.kind(condition.node).is_terminal() {
                return violation(index, "belongs to a terminal");
            }

            if let Some(when) = &condition.when
                && !(1..=CONDITION_BYTES_MAX).contains(&when.len())
            {
                return violation(index, "is empty or too long");
            }
            if let NodeKind::Wait(wait) = section.kind(condition.node)
                && self.wait(wait).is_approval()
                && condition.finalizer.is_some()
            {
                return violation(index, "makes an approval a finalizer");
            }

            let steps = &condition.referenced_steps;
            if !steps.is_sorted_by(|a, b| a < b) || steps.iter().any(|step| step.0 >= section.len())
            {
                return violation(index, "refers to unknown or duplicate steps");
            }
        }
        self.verify_finalizers()
    }

    /// Checks that no regular step depends on a finalizer. A finalizer must start its own chain,
    /// its `next` and `on_failure` must be terminals, and only other finalizers may wait for it.
    fn verify_finalizers(&self) -> Result<(), VerifyError> {
        for (index, condition) in self.conditions.iter().enumerate() {
            let section = self.section(condition.section);
            if condition.finalizer.is_none() {
                if condition.ends_section {
                    return Err(VerifyError::Condition {
                        index,
                        rule: "ends a section but does not belong to a finalizer",
                    });
                }
                continue;
            }

            let edges = section.edges(condition.node);
            let has_valid_edges = edges.iter().all(|(kind, target)| match kind {
                EdgeKind::Next | EdgeKind::OnFailure => section.kind(target).is_terminal(),
                EdgeKind::Needs | EdgeKind::State => self.is_finalizer(condition.section, target),
            });
            if !section.is_head(condition.node) || !has_valid_edges {
                let rule = "belongs to a finalizer that is linked to regular steps";
                return Err(VerifyError::Condition { index, rule });
            }
        }
        Ok(())
    }
}

impl Condition {
    fn sort_key(&self) -> (SectionNo, NodeNo) {
        (self.section, self.node)
    }
}

pub(super) fn condition_to_wire(condition: &Condition) -> wire::Condition {
    let finalizer = match condition.finalizer {
        None => wire::FinalizerKind::Unspecified,
        Some(FinalizerKind::OnFailure) => wire::FinalizerKind::OnFailure,
        Some(FinalizerKind::Always) => wire::FinalizerKind::Always,
    };
    wire::Condition {
        section: condition.section.0,
        node: condition.node.0,
        when: condition.when.clone(),
        referenced_steps: condition
            .referenced_steps
            .iter()
            .map(|node| node.0)
            .collect(),
        finalizer: finalizer.into(),
        ends_section: condition.ends_section,
    }
}

pub(super) fn condition_from_wire(message: wire::Condition) -> Result<Condition, DecodeError> {
    let finalizer = match wire::FinalizerKind::try_from(message.finalizer) {
        Ok(wire::FinalizerKind::Unspecified) => None,
        Ok(wire::FinalizerKind::OnFailure) => Some(FinalizerKind::OnFailure),
        Ok(wire::FinalizerKind::Always) => Some(FinalizerKind::Always),
        Err(_) => return Err(malformed("a finalizer has an unknown kind")),
    };
    Ok(Condition {
        section: SectionNo(message.section),
        node: NodeNo(message.node),
        when: message.when,
        referenced_steps: message.referenced_steps.into_iter().map(NodeNo).collect(),
        finalizer,
        ends_section: message.ends_section,
    })
}
