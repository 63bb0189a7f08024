//! The steps that a user must name to go on after a refusal.
//!
//! `--step` reruns only what it names, and what follows that. Naming just the step of the refusal
//! would drop the edits and the failures for which the retry was started.

use std::sync::Arc;

use dagmar_run_log::retry::RetrySelection;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::is_inside;

use super::changes::self_and_ancestors;
use super::marks::AdoptedSteps;
use super::outcomes::{StepOutcome, StepOutcomes};
use super::rerun_set::RerunSet;

/// With more steps to name inside a composite, the composite is named instead.
const NESTED_STEPS_MAX: usize = 10;

/// How to carry out a retry that was refused. All paths are dot paths.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Advice {
    /// The steps to add with `--step`, starting with the one that answers the refusal.
    pub steps: Vec<String>,
    /// The steps with `idempotent: false` that these would repeat.
    pub repeated: Vec<Arc<str>>,
}

/// A retry that has been planned, and may have to be refused.
pub(super) struct Adviser<'a> {
    pub(crate) rerun: &'a RerunSet,
    pub(crate) outcomes: &'a StepOutcomes,
    pub(crate) selection: &'a RetrySelection,
    pub(crate) marks: &'a AdoptedSteps,
}

impl Adviser<'_> {
    /// `answer` is the step that must be named for the refusal itself.
    pub fn advise(&self, answer: &str) -> Advice {
        let mut paths: SortedSet<&str> = SortedSet::new();
        // A user who has named steps has chosen to leave the others alone.
        if self.selection.named().is_none() {
            paths.extend(self.edited_steps());
            paths.extend(self.failed_steps());
        }
        // A function runs again with the section of its calls.
        if let Some(function) = self.rerun.unwound_functions.get(answer) {
            paths.remove(function.as_str());
        }
        paths.insert(answer);

        let mut steps = shorten(Vec::from_iter(paths), 0);
        let named = SortedSet::from_iter(steps.iter().copied());
        let mut repeated = Vec::new();
        for path in self.outcomes.executed_non_idempotent() {
            let is_named = self_and_ancestors(path).any(|step| named.contains(step));
            if is_named && !self.selection.covers(path) {
                repeated.push(path.clone());
            }
        }

        steps.sort_by_key(|step| !is_inside(answer, step));
        Advice {
            steps: steps.into_iter().map(str::to_owned).collect(),
            repeated,
        }
    }

    fn edited_steps(&self) -> Vec<&str> {
        let mut steps = Vec::new();
        let Some(changes) = &self.rerun.changes else {
            return steps;
        };
        for path in changes.edited.iter() {
            // No edit repeats a step with `idempotent: false` whose outcome is unknown.
            let stays_failed = self.outcomes.get(path) != StepOutcome::Succeeded
                && (self.outcomes.is_executed_non_idempotent(path)
                    || self.rerun.protected.contains(path));
            if changes.has_step(path) && !stays_failed && !self.marks.contains(path) {
                steps.push(&**path);
            }
        }
        steps
    }

    /// The failed steps that would not run again for the sake of another step.
    fn failed_steps(&self) -> Vec<&str> {
        let rerun = self.rerun;
        let mut steps = Vec::new();
        for path in rerun.paths.iter() {
            if self.outcomes.get(path) != StepOutcome::Failed || self.marks.contains(path) {
                continue;
            }
            // A function that runs again retries its failed calls.
            let is_in_call =
                self_and_ancestors(path).any(|step| !self.outcomes.calls(step).is_empty());
            let follows_another = is_in_call
                || rerun.functions.contains(path)
                || rerun.is_restarted_by(&rerun.from_scratch, path);
            if !follows_another && !self.outcomes.is_in_dropped_frame(path) {
                steps.push(&**path);
            }
        }
        steps
    }
}

/// Names a composite in place of many steps in it. The paths have `depth` composites in common.
fn shorten(paths: Vec<&str>, depth: usize) -> Vec<&str> {
    let mut groups: SortedMap<&str, Vec<&str>> = SortedMap::new();
    for path in paths {
        let step = self_and_ancestors(path).nth(depth).unwrap_or(path);
        groups.entry(step).or_default().push(path);
    }

    let mut steps = Vec::new();
    for (step, inside) in groups {
        if inside.contains(&step) {
            steps.push(step);
            continue;
        }
        let nested = shorten(inside, depth + 1);
        if nested.len() > NESTED_STEPS_MAX {
            steps.push(step);
        } else {
            steps.extend(nested);
        }
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_innermost_composite_stands_for_its_many_steps() {
        let many = Vec::from_iter((0..=NESTED_STEPS_MAX).map(|item| format!("s.0.m.{item}.t")));
        let mut paths = vec!["a", "n", "n.0.t", "s.1.pay"];
        paths.extend(many.iter().map(String::as_str));
        assert_eq!(shorten(paths, 0), ["a", "n", "s.0.m", "s.1.pay"]);
    }
}
