//! The inputs recorded for an attempt: parameters written by steps, and input files.
//!
//! An attempt keeps its inputs as a `ValueView`: a persistent tree that shares most of its nodes
//! with the views of earlier steps. Writing each one out in full would make the run log of a long
//! chain quadratic, so beyond a size limit a record lists only what is new in its frame.

use std::sync::Arc;

use dagmar_types::artifact::{Artifact, PathPattern};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::Task;
use dagmar_types::limits::ATTEMPT_PARAMETERS_BYTES_MAX;
use dagmar_types::scope::{Rank, ScopeEntry, ValueView, artifacts_in};
use dagmar_types::value::Value;

/// Deduplication state for the records of one frame.
#[derive(Default)]
pub(super) struct InputTracker {
    /// Parameters already written to a record of this frame: name, and rank of the writer.
    emitted: SortedSet<(Arc<str>, Rank)>,
    /// Subtrees of views already written whole, by identity; they are skipped.
    visited: SortedSet<usize>,
    /// Whether only one record of this frame is requested. Watchers get one on every change, so its
    /// cost must not grow with the number of parameters.
    pub(crate) is_single_record: bool,
}

impl InputTracker {
    /// Marks the outputs of a record of this frame as emitted.
    pub fn mark_emitted<'a>(&mut self, outputs: impl Iterator<Item = (&'a Arc<str>, Rank)>) {
        self.emitted
            .extend(outputs.map(|(name, rank)| (name.clone(), rank)));
    }

    /// The parameters of an attempt with this view.
    pub fn parameters(
        &mut self,
        enclosing: &[ValueView],
        view: &ValueView,
        task: &Task,
    ) -> Vec<(Arc<str>, Value)> {
        let mut inputs = match task.arguments {
            Some(_) => SortedMap::new(),
            None => self.inherited_parameters(enclosing, view),
        };

        let find = |name: &str| view.get(name).map(|(_, value)| value.clone());
        let arguments = task
            .arguments
            .iter()
            .flatten()
            .map(|argument| argument.name());
        let named = arguments.chain(task.substituted_names());
        inputs.extend(named.filter_map(|name| Some((name.into(), find(name)?))));
        inputs.into_iter().collect()
    }

    /// The parameters that a step saw, other than the run's initial values.
    ///
    /// If they exceed [`ATTEMPT_PARAMETERS_BYTES_MAX`], the result has only those that no earlier
    /// record of this frame contains, or none at all if `is_single_record` is set.
    fn inherited_parameters(
        &mut self,
        enclosing: &[ValueView],
        view: &ValueView,
    ) -> SortedMap<Arc<str>, Value> {
        // This is needed even if all parameters fit, because it marks them as emitted for the later
        // records of the frame.
        let mut unemitted = SortedMap::new();
        if !self.is_single_record {
            self.collect_unemitted(view, &mut unemitted);
        }

        all_parameters(enclosing, view).unwrap_or(unemitted)
    }

    /// Collects what no record of this frame has written yet. Subtrees written whole are skipped by
    /// identity, so a view that many steps share costs once; the result does not depend on sharing.
    fn collect_unemitted(&mut self, view: &ValueView, unemitted: &mut SortedMap<Arc<str>, Value>) {
        let (Some(identity), Some((entry, rank, left, right))) = (view.identity(), view.parts())
        else {
            return;
        };

        if !self.visited.insert(identity) {
            return;
        }
        self.collect_unemitted(left, unemitted);
        let ScopeEntry::Value(name, value) = entry else {
            // Files come after all values.
            return;
        };
        if self.emitted.insert((name.clone(), rank)) {
            unemitted.insert(name.clone(), value.clone());
        }
        self.collect_unemitted(right, unemitted);
    }
}

/// The artifacts that may match the patterns of an attempt with this view.
pub fn input_artifacts(enclosing: &[ValueView], view: &ValueView, task: &Task) -> Vec<Artifact> {
    let find = |name: &str| view.get(name).map(|(_, value)| value.clone());
    let patterns: Vec<PathPattern> = task
        .recorded_input_patterns(&find)
        .iter()
        .filter_map(|text| PathPattern::new(text).ok())
        .collect();
    if patterns.is_empty() {
        return Vec::new();
    }
    let views = Vec::from_iter(enclosing.iter().chain([view]));
    artifacts_in(&views, &|artifact| {
        patterns.iter().any(|pattern| artifact.may_match(pattern))
    })
}

/// The parameters of all these views, with inner values replacing outer ones; None if they exceed
/// [`ATTEMPT_PARAMETERS_BYTES_MAX`].
fn all_parameters(enclosing: &[ValueView], view: &ValueView) -> Option<SortedMap<Arc<str>, Value>> {
    let mut parameters = SortedMap::new();
    let mut budget = ATTEMPT_PARAMETERS_BYTES_MAX;
    for view in enclosing.iter().chain([view]) {
        if !collect_within_budget(view, &mut parameters, &mut budget) {
            return None;
        }
    }
    Some(parameters)
}

/// Overlays the parameters of `view` on `parameters`; false if they exceed the remaining budget.
fn collect_within_budget(
    view: &ValueView,
    parameters: &mut SortedMap<Arc<str>, Value>,
    budget: &mut usize,
) -> bool {
    let Some((entry, _, left, right)) = view.parts() else {
        return true;
    };
    if let ScopeEntry::Value(name, value) = entry {
        let Some(remaining) = budget.checked_sub(entry.bytes() + 1) else {
            return false;
        };
        *budget = remaining;
        parameters.insert(name.clone(), value.clone());
    }
    collect_within_budget(left, parameters, budget)
        && collect_within_budget(right, parameters, budget)
}
