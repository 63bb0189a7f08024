//! A short description of why a step ended.
//!
//! To keep rows small, the state stores mostly just an `EndReason` and the node that caused it. The
//! text, such as "upstream failed: load", is built here when a record is read.

use dagmar_run_log::NodeStatus;
use dagmar_types::error::sanitize;
use dagmar_types::graph::{BindError, Composite, CompositeMode, StepArgument};
use dagmar_types::ids::SectionNo;
use dagmar_types::large_value;
use dagmar_types::limits::LARGE_VALUE_BYTES;

use super::records::{FrameLocation, StepInFrame};
use crate::state::calls::describe_divergence;
use crate::state::composite::GroupRow;
use crate::state::node::{EndReason, NodeSummary};
use crate::state::run::RunRow;

impl RunRow {
    /// Why a step has ended; empty if its trials show the reason. For a step that has not ended,
    /// this describes the approval, time, child run or poll that it waits for, if any.
    pub(super) fn describe_end(&self, step: &StepInFrame) -> String {
        let reason = if step.summary.status.has_ended() {
            self.describe_end_reason(step)
        } else if let FrameLocation::Open { first } = step.location {
            self.describe_wait(first + step.node.0).unwrap_or_default()
        } else {
            String::new()
        };
        match self.divergence_warning(&step.summary) {
            Some(warning) if reason.is_empty() => warning,
            Some(warning) => format!("{reason}; {warning}"),
            None => reason,
        }
    }

    /// The warning of a section whose function has made other calls than in an earlier attempt.
    fn divergence_warning(&self, summary: &NodeSummary) -> Option<String> {
        let calls = self.groups.get(summary.group()?).calls.as_ref()?;
        let call = calls.first_diverging_call?;
        Some(format!("warning: {}", describe_divergence(call)))
    }

    fn describe_end_reason(&self, step: &StepInFrame) -> String {
        let summary = &step.summary;
        let steps = self.graph.graph.section(step.section);
        let composite = self.graph.graph.composite_of(step.section, step.node);
        let cause = || match summary.skip_cause() {
            Some(cause) => cause,
            None => unreachable!("a step that is skipped because of another one has a cause"),
        };
        let group = || summary.group().map(|group| self.groups.get(group));
        let path = || {
            self.graph
                .graph
                .path(step.section, step.node, &step.indices)
        };
        let error = || self.decision_errors.get(&*path()).map_or("", |error| error);

        match summary.end_reason {
            EndReason::Normal => String::new(),
            EndReason::UpstreamFailed => format!("upstream failed: {}", steps.name(cause())),
            EndReason::Blocked | EndReason::BlockedBeforeFail => format!(
                "upstream failed: {} (`when` does not name `upstream_failed`)",
                steps.name(cause())
            ),
            EndReason::UpstreamSkipped => {
                let is_cancelled =
                    self.node_summary(step.location, cause()).status == NodeStatus::Cancelled;
                let verb = if is_cancelled { "cancelled" } else { "skipped" };
                format!("upstream {verb}: {}", steps.name(cause()))
            }
            EndReason::NotReached => "not reached".into(),
            EndReason::CrashLimit => "crash limit".into(),
            EndReason::NoParameter => composite
                .map(describe_missing_parameter)
                .unwrap_or_default(),
            EndReason::ArgumentsTooLarge => BindError::TooLarge.to_string(),
            EndReason::NotAList => match composite.and_then(parameter_of) {
                Some(name) => format!("parameter `{name}` is not a list"),
                None => String::new(),
            },
            EndReason::RunStopped => "the run was stopped".into(),
            EndReason::CancelUnconfirmed => "cancellation not confirmed".into(),
            EndReason::ItemsFailed => group()
                .map(|group| self.describe_nested_failure(group))
                .unwrap_or_default(),
            EndReason::NoBranch => group()
                .map(|group| self.describe_missing_branch(group))
                .unwrap_or_default(),
            EndReason::FailFast => self.describe_halt(step.section, &step.indices).into(),
            EndReason::Disabled => "disabled: `enabled` is false".into(),
            EndReason::Bypassed | EndReason::ConditionFalse => "condition is false".into(),
            EndReason::ApprovalDecided => self
                .approvals
                .get(&*path())
                .map(ToString::to_string)
                .unwrap_or_default(),
            EndReason::ConditionError => format!("cannot evaluate condition: {}", error()),
            EndReason::SectionError => format!("cannot run section: {}", error()),
            EndReason::BindError
            | EndReason::RequestRefused
            | EndReason::ReplayFailed
            | EndReason::Deadlock
            | EndReason::WaitEnded => error().to_owned(),
            EndReason::ItemsError => format!("cannot list the items: {}", error()),
            EndReason::FailuresAllowed => group().map_or_else(String::new, |group| {
                let failed = group.failed_frame_count();
                let count = group.frame_count();
                format!("{failed} of {count} items failed (allowed)")
            }),
            EndReason::FinalizerTimeout => "timed out after the run was stopped".into(),
            // The reason is in the imported record.
            EndReason::Reused => String::new(),
            EndReason::OutcomeUnknown => "may have run, and must not run twice".into(),
        }
    }

    /// Why the steps of a frame were stopped although their run was not.
    fn describe_halt(&self, mut section: SectionNo, mut indices: &[u32]) -> &'static str {
        while let Some((parent, _)) = self.graph.graph.section(section).parent()
            && let Some((frame, outer_indices)) = indices.split_last()
        {
            if let Some(group) = self.group_running(section, outer_indices)
                && let group = self.groups.get(group)
                && group.is_frame_cancelled(*frame)
            {
                return match group.calls {
                    Some(_) => "the call was cancelled",
                    None => "the item was dropped",
                };
            }
            section = parent;
            indices = outer_indices;
        }
        "stopped by `fail_fast`"
    }

    fn describe_missing_branch(&self, group: &GroupRow) -> String {
        if large_value::as_reference(&group.items).is_none() {
            return format!("no branch for {}", sanitize(group.items.raw_json()));
        }
        let name = parameter_of(self.composite(group)).unwrap_or_default();
        let max_kib = LARGE_VALUE_BYTES >> 10;
        format!("`{name}` is too long for a branch name (maximum {max_kib} KiB)")
    }

    fn describe_nested_failure(&self, group: &GroupRow) -> String {
        let count = group.frame_count();
        match self.mode(group) {
            CompositeMode::Map { .. } if group.is_reducing => "the reducer failed".into(),
            CompositeMode::Map {
                allowance: Some(allowance),
                ..
            } => {
                format!(
                    "{} of {count} items failed ({allowance} allowed)",
                    group.failed
                )
            }
            CompositeMode::Map { .. } => format!("{} of {count} items failed", group.failed),
            CompositeMode::Parallel { .. } => {
                format!("{} of {count} branches failed", group.failed)
            }
            CompositeMode::Loop { .. } => format!("iteration {} failed", group.count - 1),
            CompositeMode::Conditional { .. } => {
                format!(
                    "branch {} failed",
                    self.composite(group).frame_key(group.first, group.body)
                )
            }
            CompositeMode::Nested { .. } | CompositeMode::Dynamic { .. } => {
                "a nested step failed".into()
            }
        }
    }
}

/// The parameter that a composite reads before it opens a frame.
fn parameter_of(composite: &Composite) -> Option<&str> {
    match &composite.mode {
        CompositeMode::Map { items, .. } => items.plain_source(),
        CompositeMode::Conditional { parameter, .. } => Some(parameter),
        _ => None,
    }
}

fn describe_missing_parameter(composite: &Composite) -> String {
    match &composite.mode {
        CompositeMode::Map { items, .. } => {
            let names: Vec<_> = items
                .source_names()
                .map(|name| format!("`{name}`"))
                .collect();
            format!(
                "parameter {} not found (needed to iterate)",
                names.join(" or ")
            )
        }
        CompositeMode::Conditional { parameter, .. } => {
            format!("parameter `{parameter}` not found (needed to choose a branch)")
        }
        CompositeMode::Nested { arguments, .. } => {
            let names = referenced_parameters(arguments);
            format!("a parameter in `with` was not found (needs {names})")
        }
        CompositeMode::Dynamic {
            parameter,
            arguments,
            ..
        } => match referenced_parameters(arguments).as_str() {
            "" => format!("parameter `{parameter}` not found (needed to generate the section)"),
            names => format!("a parameter was not found (needs `{parameter}`, {names})"),
        },
        CompositeMode::Parallel { .. } | CompositeMode::Loop { .. } => String::new(),
    }
}

/// The parameters that a section's `with` refers to.
fn referenced_parameters(with: &[StepArgument]) -> String {
    let sources = with.iter().filter_map(StepArgument::source);
    Vec::from_iter(sources.map(|from| format!("`{from}`"))).join(", ")
}
