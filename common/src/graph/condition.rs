//! Conditions, which together with the edges decide whether a node runs.

use super::codec::{malformed, wire};
use super::{DecodeError, EdgeKind, Graph, NodeKind, VerifyError};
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
    pub states: Vec<NodeNo>,
    /// Set for a closing step (finalizer), which runs after its predecessors or its whole section.
    pub closing: Option<Closing>,
    /// A closing step without `needs`: it waits for all steps of its section that are not closing.
    pub ends_section: bool,
}

/// When a closing step runs after its run was stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Closing {
    /// After a time limit, as after any failure.
    Failure,
    /// After a cancel too.
    Always,
}

impl Graph {
    /// The condition of a node, if it has one.
    pub fn condition(&self, section: SectionNo, node: NodeNo) -> Option<&Condition> {
        if self.conditions.is_empty() {
            return None;
        }
        let place = self.conditions.binary_search_by_key(&(section, node), Condition::place);
        place.ok().map(|place| &self.conditions[place])
    }

    pub(super) fn verify_conditions(&self) -> Result<(), VerifyError> {
        let violation = |place: usize, rule| Err(VerifyError::Condition { place, rule });
        for (place, condition) in self.conditions.iter().enumerate() {
            let before = place.checked_sub(1).map(|before| self.conditions[before].place());
            if before.is_some_and(|before| before >= condition.place()) {
                return violation(place, "is not in order");
            }
            let section = self.sections.get(condition.section.0 as usize);
            let Some(section) = section.filter(|rows| condition.node.0 < rows.len()) else {
                return violation(place, "belongs to no node");
            };
            if section.kind(condition.node).is_terminal() {
                return violation(place, "belongs to a terminal");
            }
            let length = condition.when.as_ref().map_or(1, String::len);
            if !(1..=CONDITION_BYTES_MAX).contains(&length) {
                return violation(place, "is empty or too long");
            }
            let is_approval = matches!(section.kind(condition.node), NodeKind::Approval(_));
            if is_approval && condition.closing.is_some() {
                return violation(place, "makes an approval a closing step");
            }
            let names_states = |name: &NodeNo| name.0 < section.len();
            if !condition.states.is_sorted_by(|one, next| one < next)
                || !condition.states.iter().all(names_states)
            {
                return violation(place, "names states of steps that do not exist, or twice");
            }
        }
        if self.approvals.iter().any(|message| message.len() > CONDITION_BYTES_MAX) {
            return Err(VerifyError::ApprovalMessage);
        }
        self.verify_closing()
    }

    /// Closing steps lead to terminals and to each other, and nothing else waits for them.
    fn verify_closing(&self) -> Result<(), VerifyError> {
        for (place, condition) in self.conditions.iter().enumerate() {
            let section = self.section(condition.section);
            if condition.closing.is_none() {
                if condition.ends_section {
                    return Err(VerifyError::Condition { place, rule: "ends a section too early" });
                }
                continue;
            }
            let closes = |node| {
                let condition = self.condition(condition.section, node);
                condition.is_some_and(|condition| condition.closing.is_some())
            };
            let is_allowed = |(kind, target): (EdgeKind, NodeNo)| match kind {
                EdgeKind::Next | EdgeKind::OnFailure => section.kind(target).is_terminal(),
                EdgeKind::Needs | EdgeKind::State => closes(target),
            };
            if !section.is_head(condition.node)
                || !section.edges(condition.node).iter().all(is_allowed)
            {
                let rule = "is that of a closing step which others wait for";
                return Err(VerifyError::Condition { place, rule });
            }
        }
        Ok(())
    }
}

impl Condition {
    fn place(&self) -> (SectionNo, NodeNo) {
        (self.section, self.node)
    }
}

pub(super) fn condition_to_wire(condition: &Condition) -> wire::Condition {
    let closing = match condition.closing {
        None => wire::FinalizerKind::Unspecified,
        Some(Closing::Failure) => wire::FinalizerKind::OnFailure,
        Some(Closing::Always) => wire::FinalizerKind::Always,
    };
    wire::Condition {
        section: condition.section.0,
        node: condition.node.0,
        when: condition.when.clone(),
        referenced_steps: condition.states.iter().map(|node| node.0).collect(),
        finalizer: closing.into(),
        ends_section: condition.ends_section,
    }
}

pub(super) fn condition_from_wire(message: wire::Condition) -> Result<Condition, DecodeError> {
    let closing = match wire::FinalizerKind::try_from(message.finalizer) {
        Ok(wire::FinalizerKind::Unspecified) => None,
        Ok(wire::FinalizerKind::OnFailure) => Some(Closing::Failure),
        Ok(wire::FinalizerKind::Always) => Some(Closing::Always),
        Err(_) => return Err(malformed("a closing step is of an unknown kind")),
    };
    Ok(Condition {
        section: SectionNo(message.section),
        node: NodeNo(message.node),
        when: message.when,
        states: message.referenced_steps.into_iter().map(NodeNo).collect(),
        closing,
        ends_section: message.ends_section,
    })
}
