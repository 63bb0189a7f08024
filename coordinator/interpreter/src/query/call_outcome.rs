//! Derives the outcome that a dynamic function receives for one of its calls.
//!
//! A call can contain many steps, such as a map or a whole pipeline. If it has not succeeded, the
//! function is told about one of them.
//!
//! Each call runs in a numbered frame. A [`GroupRow`] tracks the frames of one composite step,
//! and keeps the records of ended frames as [`ItemRange`]s.

use std::sync::Arc;

use dagmar_run_log::{AttemptStatus, NodeStatus, display};
use dagmar_types::lease::{CallFailure, CallOutcome, NamedValue};

use super::records::{FrameLocation, StepInFrame};
use crate::retry::MAY_HAVE_RUN;
use crate::state::composite::{GroupRow, ItemRange};
use crate::state::frame::FrameFlags;
use crate::state::node::EndReason;
use crate::state::run::RunRow;

impl RunRow {
    /// The outcome of the call whose frame has just ended with these flags.
    pub(crate) fn call_outcome(&self, group: u32, frame: u32, flags: FrameFlags) -> CallOutcome {
        let group_row = self.groups.get(group);
        let Some(range) = group_row.range_starting_at(frame) else {
            unreachable!("call {frame} has ended without a record")
        };
        if !flags.has(FrameFlags::FAILED) && !flags.has(FrameFlags::CANCELLED) {
            let mut values = Vec::new();
            range.result.for_each_value(&mut |name, _, value| {
                values.push(NamedValue {
                    name: name.clone(),
                    value: value.clone(),
                });
            });
            return CallOutcome::Succeeded(values);
        }

        if let Some(step) = self.find_unknown_step(group_row, range) {
            CallOutcome::Unknown(CallFailure {
                reason: MAY_HAVE_RUN.into(),
                ..self.failure_of_step(&step)
            })
        } else if flags.has(FrameFlags::FAILED) {
            CallOutcome::Failed(self.call_failure(group, frame))
        } else {
            CallOutcome::Cancelled
        }
    }

    /// The step to blame for an ended call that has not succeeded.
    pub fn call_failure(&self, group: u32, frame: u32) -> CallFailure {
        let group_row = self.groups.get(group);
        let range = group_row.range_starting_at(frame);
        match range.and_then(|range| self.find_failed_step(group_row, range)) {
            Some(step) => self.failure_of_step(&step),
            // A section can also fail by reaching its `fail` node.
            None => CallFailure {
                step: format!("{}.{frame}", self.composite_path(group)).into(),
                reason: "the call did not succeed".into(),
                last_lines: Arc::default(),
                exception: None,
            },
        }
    }

    /// The steps of the first frame in a range of frames that have ended identically.
    fn steps_of_range(
        &self,
        group: &GroupRow,
        range: &ItemRange,
    ) -> impl Iterator<Item = StepInFrame> {
        let location = FrameLocation::of_range(range);
        let section = self.body(group, range.first);
        let indices = group.indices_of(range.first);
        let nodes = self.graph.graph.section(section).nodes();
        nodes.map(move |node| self.step_in(location, section, node, &indices))
    }

    /// Searches the frames of `step` in their order, if it is a composite.
    fn find_inside(
        &self,
        step: &StepInFrame,
        find: fn(&Self, &GroupRow, &ItemRange) -> Option<StepInFrame>,
    ) -> Option<StepInFrame> {
        let group = self.group_of(step)?;
        (group.first..group.count)
            .filter_map(|frame| group.range_starting_at(frame))
            .find_map(|range| find(self, group, range))
    }

    /// The innermost failed step. One without a failure handler is preferred.
    fn find_failed_step(&self, group: &GroupRow, range: &ItemRange) -> Option<StepInFrame> {
        let step = self
            .steps_of_range(group, range)
            .filter(|step| step.summary.status == NodeStatus::Failed)
            .min_by_key(|step| {
                self.graph
                    .graph
                    .section(step.section)
                    .has_on_failure(step.node)
            })?;
        self.find_inside(&step, Self::find_failed_step)
            .or(Some(step))
    }

    fn find_unknown_step(&self, group: &GroupRow, range: &ItemRange) -> Option<StepInFrame> {
        self.steps_of_range(group, range).find_map(|step| {
            if self.has_unknown_effect(&step) {
                return Some(step);
            }
            self.find_inside(&step, Self::find_unknown_step)
        })
    }

    /// Whether a step with `idempotent: false` was lost or cancelled after it may have started.
    fn has_unknown_effect(&self, step: &StepInFrame) -> bool {
        let graph = &self.graph.graph;
        if !graph.runs_once(graph.section(step.section).kind(step.node))
            || step.summary.status == NodeStatus::Succeeded
        {
            return false;
        }

        let last_status = if step.summary.end_reason == EndReason::Reused {
            let record = self.imported(step.section, step.node, &step.indices);
            record.and_then(|record| Some(record.attempts.last()?.status))
        } else {
            self.last_trial(&step.summary).map(|trial| trial.status)
        };
        last_status.is_some_and(|status| status != AttemptStatus::Failed)
    }

    fn failure_of_step(&self, step: &StepInFrame) -> CallFailure {
        let mut reason = self.describe_end(step);
        let mut exit_reason = None;
        let mut last_lines = Arc::default();
        let mut exception = None;
        if let Some(trial) = self.last_trial(&step.summary) {
            exit_reason = trial.reason;
            if let Some(details) = &trial.details {
                last_lines = details.last_lines.clone();
                exception = details.metadata.exception.clone();
            }
        } else if step.summary.end_reason == EndReason::Reused
            && let Some(mut record) = self.imported(step.section, step.node, &step.indices)
        {
            reason = record.reason.to_string();
            exception = record.metadata.exception.clone();
            if let Some(attempt) = record.attempts.pop() {
                exit_reason = attempt.reason;
                last_lines = attempt.last_lines;
            }
        }

        if let Some(exit_reason) = exit_reason
            && reason.is_empty()
        {
            reason = display::exit_reason(exit_reason);
        }
        let path = self
            .graph
            .graph
            .path(step.section, step.node, &step.indices);
        CallFailure {
            step: path.into(),
            reason: reason.into(),
            last_lines,
            exception,
        }
    }
}
