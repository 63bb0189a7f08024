//! The results of preceding steps, as passed to a failure handler or a finalizer.
//!
//! These tell the step what it is cleaning up after: the state of its section, and for each failed
//! step the path, the map item, the reason and the last lines of output.

use dagmar_run_log::{NodeStatus, display};
use dagmar_types::ids::SectionNo;
use dagmar_types::lease::{ExitReason, PrecedingResults};
use dagmar_types::limits::FAILURES_REPORTED_MAX;
use dagmar_types::value::Value;

use super::records::{FrameLocation, StepInFrame};
use crate::state::composite::GroupRow;
use crate::state::frame::FrameFlags;
use crate::state::node::{NONE, NodeFlags};
use crate::state::run::{RunRow, StopReason, StoredContext};

/// Failed steps, found depth first.
struct FailureCollector<'a> {
    run: &'a RunRow,
    /// Each as a JSON object.
    entries: Vec<String>,
    /// The item around the current step.
    item: Option<Value>,
}

/// The last attempt of a failed step. The default stands for a step that failed without an attempt.
#[derive(Default)]
struct FailedAttempt {
    number: u32,
    reason: Option<ExitReason>,
    last_lines: String,
}

impl RunRow {
    /// None for a step that is neither a failure handler nor a finalizer, and is not nested in
    /// one.
    pub fn preceding_steps(&self, row: u32) -> Option<PrecedingResults> {
        if let Some(preceding) = self.context.preceding_steps() {
            return Some(preceding);
        }
        if let Some(preceding) = self.own_preceding_steps(row) {
            return Some(preceding);
        }
        match self.frames.get(self.nodes.get(row).frame).group {
            NONE => None,
            group => self.preceding_steps(self.groups.get(group).node),
        }
    }

    fn own_preceding_steps(&self, row: u32) -> Option<PrecedingResults> {
        let is_finalizer = self.finalizer(row).is_some();
        if !is_finalizer && !self.nodes.get(row).flags.has(NodeFlags::IN_HANDLER) {
            return None;
        }
        let frame = self.frames.get(self.nodes.get(row).frame);
        let section = frame.section;
        let location = FrameLocation::of_frame(frame);
        let steps = self.graph.graph.section(section);
        let is_handled_here = |node_no| steps.handler(node_no) == Some(frame.node(row));

        let mut failures = FailureCollector {
            run: self,
            entries: Vec::new(),
            item: None,
        };
        for node_no in steps
            .nodes()
            .filter(|node_no| is_finalizer || is_handled_here(*node_no))
        {
            failures.visit_step(&self.step_in(location, section, node_no, &frame.indices));
        }

        // A later step in a handler's chain does not directly follow a failure.
        if !is_finalizer && failures.entries.is_empty() {
            return None;
        }
        let has_failed = !is_finalizer || frame.flags.has(FrameFlags::FAILED_BEFORE_FINALIZERS);
        let state = match &self.stop {
            Some(StopReason::Cancelled { .. }) => "cancelled",
            Some(
                StopReason::TimeLimit | StopReason::StateLimit { .. } | StopReason::Error { .. },
            ) => "failed",
            None if has_failed => "failed",
            None => "succeeded",
        };

        Some(PrecedingResults {
            state: state.into(),
            failures: PrecedingResults::failures_json(&failures.entries).into(),
        })
    }
}

impl StoredContext {
    /// The preceding steps of a step that runs on its own, as they ended in another run.
    fn preceding_steps(&self) -> Option<PrecedingResults> {
        let steps = self.fields.preceding_steps.as_ref()?;
        Some(PrecedingResults {
            state: steps.state.as_str().into(),
            failures: steps.failures_json.as_str().into(),
        })
    }
}

impl FailureCollector<'_> {
    fn visit_step(&mut self, step: &StepInFrame) {
        if step.summary.status != NodeStatus::Failed || self.entries.len() == FAILURES_REPORTED_MAX
        {
            return;
        }

        let count_before = self.entries.len();
        if let Some(group) = self.run.group_of(step) {
            self.visit_group(group);
        }

        // A composite itself is reported only if nothing in it failed.
        if self.entries.len() == count_before {
            self.add_failure(step);
        }
    }

    fn visit_group(&mut self, group_row: &GroupRow) {
        // In item order, not in order of completion.
        for index in group_row
            .range_by_item
            .iter()
            .filter(|index| **index != NONE)
        {
            let range = group_row.ranges.get(*index);
            if self.entries.len() == FAILURES_REPORTED_MAX {
                return;
            }
            let section = self.run.body(group_row, range.first);
            let location = FrameLocation::of_range(range);
            // The items of a range ended identically, so if any has failed, the first ones suffice.
            for frame in range.first..range.first + range.count.min(FAILURES_REPORTED_MAX as u32) {
                let indices = group_row.indices_of(frame);
                let outer_item = self.item.clone();
                if self.run.composite(group_row).is_map() {
                    self.item = group_row.displayed_item(frame);
                }
                for node_no in self.run.graph.graph.section(section).nodes() {
                    self.visit_step(&self.run.step_in(location, section, node_no, &indices));
                }
                self.item = outer_item;
            }
        }
    }

    fn add_failure(&mut self, step: &StepInFrame) {
        let path = self
            .run
            .graph
            .graph
            .path(step.section, step.node, &step.indices);
        let attempt = self.last_attempt(step);
        let description = self.run.describe_end(step);
        let reason = match attempt.reason {
            Some(reason) if description.is_empty() => display::exit_reason(reason),
            _ => description,
        };
        let item = self.item.as_ref().map(Value::raw_json);
        self.entries.push(PrecedingResults::failure_json(
            &path,
            item,
            attempt.number,
            &reason,
            &attempt.last_lines,
        ));
    }

    fn last_attempt(&self, step: &StepInFrame) -> FailedAttempt {
        let imported = self.run.imported(step.section, step.node, &step.indices);
        let imported = imported.and_then(|mut record| record.attempts.pop());
        match (self.run.last_trial(&step.summary), imported) {
            (Some(trial), imported) => FailedAttempt {
                // Attempt numbers continue across the retries of a run.
                number: imported.map_or(0, |attempt| attempt.number) + u32::from(trial.number),
                reason: trial.reason,
                last_lines: trial
                    .details
                    .as_ref()
                    .map_or_else(String::new, |details| details.last_lines.to_string()),
            },
            // The step has not run in this generation: a retry has kept its earlier failure.
            (None, Some(attempt)) => FailedAttempt {
                number: attempt.number,
                reason: attempt.reason,
                last_lines: attempt.last_lines.to_string(),
            },
            (None, None) => FailedAttempt::default(),
        }
    }
}

impl RunRow {
    /// The innermost map item around a frame, strings without quotes.
    pub fn enclosing_item(&self, section: SectionNo, indices: &[u32]) -> Option<String> {
        let (frame, outer_indices) = indices.split_last()?;
        let (parent, _) = self.graph.graph.section(section).parent()?;
        let group_row = self.groups.get(self.group_running(section, outer_indices)?);
        if self.composite(group_row).is_map() {
            group_row.displayed_item(*frame).map(|item| item.unquoted())
        } else {
            self.enclosing_item(parent, outer_indices)
        }
    }
}
