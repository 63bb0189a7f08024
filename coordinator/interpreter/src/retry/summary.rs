//! Summarises the plan of a retry for users: for each task, whether it runs again, and why.
//!
//! A task inside a map or a loop runs once for each item or iteration. [`PlanSummary`] counts these
//! instances while the earlier run's log is read, and then reduces them to one [`TaskPlan`].

use dagmar_run_log::{NodeRecord, NodeStatus};
use dagmar_types::collections::SortedMap;
use dagmar_types::step_path::wildcard_path;

use super::changes::{GraphChanges, enclosing};
use super::outcomes::has_started;
use super::reason::PlanReason;
use super::rerun_set::RerunSet;

/// How many changed inputs are named for all items of a task together.
const ITEM_REASONS_MAX: usize = 5;

/// The plan for one task, over all items and iterations around it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskPlan {
    /// With `*` for the items of maps and the iterations of loops.
    pub path: String,
    pub action: TaskAction,
    /// Instances that keep a successful result.
    pub reused: u64,
    /// Instances that run again, as far as the earlier run had them.
    pub rerun: u64,
    /// Empty for a task that succeeded and has not changed.
    pub reasons: Vec<PlanReason>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskAction {
    /// At least one instance runs.
    Run,
    Reuse,
    Skip,
}

/// Counts the steps of the earlier run, by path with `*` for the numbers of frames.
#[derive(Debug, Default)]
pub(super) struct PlanSummary {
    steps: SortedMap<String, Instances>,
}

/// What happens to the instances of one step: it has one in each item or iteration around it.
#[derive(Clone, Debug, Default)]
struct Instances {
    reused: u64,
    /// Failures that stay as they are.
    failed: u64,
    skipped: u64,
    /// Failures that the user marks as succeeded.
    marked: u64,
    rerun: u64,
    /// The reason of the first instance that runs again.
    reason: Option<PlanReason>,
    /// Changes that affect only some instances; at most [`ITEM_REASONS_MAX`] different ones.
    changed_inputs: Vec<PlanReason>,
}

impl Instances {
    fn add_rerun(&mut self, reason: PlanReason) {
        self.rerun += 1;
        self.reason.get_or_insert(reason);
    }
}

impl PlanSummary {
    /// Counts one step of the earlier run. Only a plan that has compared the graphs is summarized.
    pub fn push(&mut self, node: &NodeRecord, rerun_set: &RerunSet, is_selected: bool) {
        let Some(changes) = &rerun_set.changes else {
            return;
        };
        let instances = self.steps.entry(wildcard_path(&node.path)).or_default();
        for reason in changes.instances.get(&node.path).into_iter().flatten() {
            let listed = &mut instances.changed_inputs;
            if listed.len() < ITEM_REASONS_MAX && !listed.contains(reason) {
                listed.push(reason.clone());
            }
        }

        let runs_again = rerun_set.contains(&node.path);
        match node.status {
            _ if changes.is_in_changed_item(&node.path) => instances.add_rerun(PlanReason::NewItem),
            NodeStatus::Succeeded if !runs_again => instances.reused += 1,
            NodeStatus::Skipped if !runs_again => instances.skipped += 1,
            NodeStatus::Failed if !runs_again => instances.failed += 1,
            NodeStatus::Succeeded if is_selected => instances.add_rerun(PlanReason::Selected),
            NodeStatus::Succeeded if rerun_set.functions.contains(&node.path) => {
                instances.add_rerun(PlanReason::CallRunsAgain)
            }
            NodeStatus::Succeeded | NodeStatus::Skipped => {
                instances.add_rerun(PlanReason::DependsOnRerun)
            }
            NodeStatus::Failed => instances.add_rerun(PlanReason::FailedBefore),
            // All other steps were cancelled. One that had started and is not repeated counts as
            // a failure that stays.
            _ if !has_started(node) => instances.add_rerun(PlanReason::NotReached),
            _ if runs_again => instances.add_rerun(PlanReason::CancelledBefore),
            _ => instances.failed += 1,
        }
    }

    pub fn push_marked(&mut self, path: &str) {
        self.steps.entry(wildcard_path(path)).or_default().marked += 1;
    }

    pub fn push_reused(&mut self, path: &str, count: u64) {
        self.steps.entry(wildcard_path(path)).or_default().reused += count;
    }

    pub fn task_plan(&self, path: &str, changes: &GraphChanges) -> TaskPlan {
        let instances = self.steps.get(path).cloned().unwrap_or_default();
        // The list of an enclosing map may have gained or lost items since the earlier run.
        let growth = changes
            .enclosing_list(path)
            .map_or(0, |list| list.edit.growth);
        let reused = instances.reused;
        let rerun = instances.rerun.saturating_add_signed(growth);
        let changed = [changes.reasons_for(path), instances.changed_inputs].concat();
        let has_results = reused + instances.failed > 0;

        let (action, mut reasons) = if rerun == 0 && instances.marked > 0 {
            (TaskAction::Reuse, Vec::new())
        } else if rerun == 0 && has_results && !changed.is_empty() {
            // Only a step that must not run twice keeps its result despite a change.
            (TaskAction::Reuse, vec![PlanReason::NotIdempotent(changed)])
        } else if !changed.is_empty() {
            (TaskAction::Run, changed)
        } else if rerun > 0 {
            let reason = instances.reason.unwrap_or(PlanReason::NewItem);
            (TaskAction::Run, vec![reason])
        } else if instances.failed > 0 {
            (TaskAction::Reuse, vec![PlanReason::FailedButNotSelected])
        } else if has_results {
            (TaskAction::Reuse, Vec::new())
        } else if instances.skipped > 0 {
            (TaskAction::Skip, vec![PlanReason::SkippedBefore])
        } else if self.is_in_settled_step(path) {
            (TaskAction::Skip, vec![PlanReason::NotReached])
        } else {
            (TaskAction::Run, vec![PlanReason::NotReached])
        };
        if instances.marked > 0 {
            reasons.push(PlanReason::Adopted);
        }
        TaskPlan {
            path: path.to_owned(),
            action,
            reused,
            rerun,
            reasons,
        }
    }

    /// Whether the nearest enclosing step that the earlier run reached ends as it did then, like a
    /// conditional that took another branch.
    fn is_in_settled_step(&self, path: &str) -> bool {
        let nearest = enclosing(path)
            .filter_map(|step| self.steps.get(step))
            .last();
        nearest.is_some_and(|step| step.rerun + step.failed == 0)
    }
}
