//! A short description of why a step ended.

use dagmar_common::error::shown;
use dagmar_common::graph::{CompositeMode, Given, NodeKind};
use dagmar_common::ids::{NodeNo, SectionNo};
use dagmar_common::large;
use dagmar_common::limits::LARGE_VALUE_BYTES;
use dagmar_common::record::{ApprovalDecision, NodeStatus};

use super::records::Source;
use crate::state::group::GroupRow;
use crate::state::node::{EndReason, NONE, PastNode};
use crate::state::run::RunRow;

impl RunRow {
    /// Empty if the step's trials show the reason.
    pub(super) fn reason(
        &self,
        source: Source,
        section: SectionNo,
        no: NodeNo,
        facts: &PastNode,
        indices: &[u32],
    ) -> String {
        let rows = self.graph.graph.section(section);
        let name = |cause: u32| rows.name(NodeNo(cause));
        let group = || (facts.group != NONE).then(|| self.groups.get(facts.group));
        let error = || {
            let path = self.graph.graph.path(section, no, indices);
            self.decision_errors.get(&*path).map_or("", |error| error)
        };
        if !facts.status.has_ended() {
            return match source {
                Source::Open { first } => self.approval_prompt(first + no.0),
                _ => String::new(),
            };
        }
        match facts.why {
            EndReason::Plain => String::new(),
            EndReason::UpstreamFailed => format!("upstream failed: {}", name(facts.cause)),
            EndReason::UpstreamSkipped => {
                let is_cancelled =
                    self.facts(source, NodeNo(facts.cause)).status == NodeStatus::Cancelled;
                let how = if is_cancelled { "cancelled" } else { "skipped" };
                format!("upstream {how}: {}", name(facts.cause))
            }
            EndReason::NotReached => "not reached".into(),
            EndReason::CrashLimit => "crash limit".into(),
            EndReason::NoParameter => self.no_parameter(rows.kind(no)),
            EndReason::NotAList => match self.parameter_of(rows.kind(no)) {
                Some(name) => format!("parameter `{name}` is not a list"),
                None => String::new(),
            },
            EndReason::RunStopped => "the run was stopped".into(),
            EndReason::CancelUnconfirmed => "cancel unconfirmed".into(),
            EndReason::ItemsFailed => {
                group().map(|group| self.failed_inside(group)).unwrap_or_default()
            }
            EndReason::NoBranch => match group() {
                Some(group) if large::text_of(&group.items).is_some() => {
                    let name = self.parameter_of(rows.kind(no)).unwrap_or_default();
                    let max_kib = LARGE_VALUE_BYTES >> 10;
                    format!(
                        "`{name}` is longer than {max_kib} KiB, too long for the name of a branch"
                    )
                }
                Some(group) => format!("no branch for {}", shown(group.items.spelled())),
                None => String::new(),
            },
            EndReason::FailFast => "stopped by `fail_fast`".into(),
            EndReason::Disabled => "switched off: `enabled` is false".into(),
            EndReason::Bypassed | EndReason::Declined => "its condition is false".into(),
            EndReason::Decided => {
                self.decision(section, no, indices).map(ToString::to_string).unwrap_or_default()
            }
            EndReason::BadCondition => format!("its condition has no value: {}", error()),
            EndReason::BadSection => format!("its section cannot run: {}", error()),
            EndReason::ClosingTimeout => "it had no time left after the stop".into(),
            // The reason is in the imported record.
            EndReason::Reused => String::new(),
            EndReason::Unknown => "it may have run, and may not be started twice".into(),
        }
    }

    /// The last decision on an approval step.
    pub(super) fn decision(
        &self,
        section: SectionNo,
        no: NodeNo,
        indices: &[u32],
    ) -> Option<&ApprovalDecision> {
        self.approvals.get(&*self.graph.graph.path(section, no, indices))
    }

    /// The parameter that a composite reads before it opens a frame.
    fn parameter_of(&self, kind: NodeKind) -> Option<&str> {
        let NodeKind::Composite(composite) = kind else { return None };
        match &self.graph.graph.composite(composite).mode {
            CompositeMode::Map { iterate_on, .. } => Some(iterate_on),
            CompositeMode::Conditional { parameter, .. } => Some(parameter),
            _ => None,
        }
    }

    fn no_parameter(&self, kind: NodeKind) -> String {
        let NodeKind::Composite(composite) = kind else { return String::new() };
        match &self.graph.graph.composite(composite).mode {
            CompositeMode::Map { iterate_on, .. } => {
                format!("no parameter `{iterate_on}` to iterate on")
            }
            CompositeMode::Conditional { parameter, .. } => {
                format!("no parameter `{parameter}` to choose a branch by")
            }
            CompositeMode::Nested { with, .. } => {
                format!(
                    "not every parameter of `with` exists: {}",
                    referenced_parameters(with).join(", ")
                )
            }
            CompositeMode::Written { parameter, with, .. }
                if referenced_parameters(with).is_empty() =>
            {
                format!("no parameter `{parameter}` with a section")
            }
            CompositeMode::Written { parameter, with, .. } => {
                let names = referenced_parameters(with).join(", ");
                format!("not all of these parameters exist: `{parameter}`, {names}")
            }
            CompositeMode::Parallel { .. } | CompositeMode::Loop { .. } => String::new(),
        }
    }

    fn failed_inside(&self, group: &GroupRow) -> String {
        let count = group.frames();
        match self.mode(group) {
            CompositeMode::Map { .. } if group.reduces => "the reducer failed".into(),
            CompositeMode::Map { .. } => format!("{} of {count} items failed", group.failed),
            CompositeMode::Parallel { .. } => {
                format!("{} of {count} branches failed", group.failed)
            }
            CompositeMode::Loop { .. } => format!("iteration {} failed", group.count - 1),
            CompositeMode::Conditional { .. } => {
                format!("the branch {} failed", self.composite(group).key(group.first, group.body))
            }
            CompositeMode::Nested { .. } | CompositeMode::Written { .. } => {
                "a step inside failed".into()
            }
        }
    }
}

/// The parameters that a section's `with` refers to.
fn referenced_parameters(with: &[Given]) -> Vec<String> {
    let from = with.iter().filter_map(|given| match given {
        Given::Parameter { from, .. } => Some(format!("`{from}`")),
        Given::Value { .. } => None,
    });
    from.collect()
}
