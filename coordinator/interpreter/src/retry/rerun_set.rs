//! The set of steps that a retry runs again.
//!
//! `plan` fills a [`RerunSet`], and `RetryPlan` then asks it about each step in the run log. A step
//! with `idempotent: false` that may have run keeps its result unless the user names it.

use std::sync::Arc;

use dagmar_run_log::RepeatedFrames;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::Graph;
use dagmar_types::step_path::wildcard_path;

use super::changes::GraphChanges;
use super::marks::{self, AdoptionError};
use super::outcomes::{StepOutcome, StepOutcomes};
use super::reason::PlanReason;
use super::{Advice, OutdatedStep};

/// The steps that run again.
#[derive(Debug, Default)]
pub(super) struct RerunSet {
    /// Whether a cancelled composite continues, with frames that may never have been opened.
    pub(crate) continues_composites: bool,
    /// Steps, composites and items, by dot path. Everything nested in them runs again.
    pub(crate) paths: SortedSet<Arc<str>>,
    /// Steps and items that must not continue the work of their earlier attempts, because they run
    /// again as a whole or follow something that runs again. This extends to their nested steps.
    pub(crate) from_scratch: SortedSet<Arc<str>>,
    /// The items in which something runs again, by the path of their composite.
    pub(crate) items: SortedSet<(Arc<str>, u32)>,
    /// By the path of a loop: its first iteration in which something runs again. All later ones run
    /// again as a whole, because each starts with the values of the one before.
    pub(crate) loops: SortedMap<Arc<str>, u32>,
    /// A composite runs again as a whole, perhaps with another list.
    pub(crate) reopens_composites: bool,
    /// The dynamic functions that run again because one of their calls does.
    pub(crate) functions: SortedSet<Arc<str>>,
    /// The functions that would replay calls which they may have undone, by the paths of the
    /// sections with these calls.
    pub(crate) unwound_functions: SortedMap<String, String>,
    /// The sections whose functions start afresh, so that their calls get new idempotency keys.
    pub(crate) fresh_starts: SortedSet<String>,
    /// The sections whose functions have other code or inputs, and so may make other calls.
    pub(crate) edited_sections: SortedSet<String>,
    /// Steps that rerun because the graph has changed.
    pub(crate) changes: Option<GraphChanges>,
    /// Non-idempotent steps that keep their results, although they or steps before them changed.
    pub(crate) protected: SortedSet<Arc<str>>,
}

impl RerunSet {
    pub fn check_mark(&self, step: &str, outcomes: &StepOutcomes) -> Result<(), AdoptionError> {
        let path = step.to_owned();
        let has_failed = !matches!(
            outcomes.get(step),
            StepOutcome::Succeeded | StepOutcome::Skipped
        );
        if !has_failed && !outcomes.was_marked(step) {
            return Err(AdoptionError::NotFailed { path });
        }

        // In a frame that restarts, the path might stand for another item.
        if self.is_in_rerun_path(marks::parent(step)) || self.is_in_changed_frame(step) {
            return Err(AdoptionError::InRestartedFrame { path });
        }
        Ok(())
    }

    /// Refuses to replay calls that may have been undone. That is no concern if all calls of the
    /// function run again anyway, for example because a step before it does. The error is the
    /// path of the section with these calls.
    pub fn check_unwound_functions(&mut self, outcomes: &StepOutcomes) -> Result<(), String> {
        for section in outcomes.unwound_sections() {
            if self.contains(section) {
                self.fresh_starts.insert(section.clone());
            } else if self.unwound_functions.contains_key(section) {
                return Err(section.clone());
            }
        }
        Ok(())
    }

    /// Keeps the result of a non-idempotent step. Returns false if the frame around it starts
    /// from scratch, because the step may then stand for another item.
    pub fn protect(&mut self, path: &Arc<str>) -> bool {
        let changes = self.changes.as_ref();
        let is_removed = changes.is_some_and(|changes| {
            !changes.has_step(path)
                && !changes
                    .regenerated_non_idempotent
                    .contains(&wildcard_path(path))
        });
        if is_removed {
            return true;
        }
        if self.is_in_rerun_path(path) {
            return false;
        }

        let is_affected = changes.is_some_and(|changes| changes.is_affected(path));
        if !is_affected {
            return true;
        }
        if self.is_in_changed_frame(path) {
            return false;
        }
        self.protected.insert(path.clone());
        true
    }

    /// The first non-idempotent step that has succeeded, and so keeps an outdated result.
    ///
    /// A failure handler or finalizer counts only if it has changed itself. Its result reports how
    /// the steps before it ended at the time, which stays true when they run again.
    pub fn first_outdated(
        &self,
        graph: &Graph,
        outcomes: &StepOutcomes,
        advise: impl Fn(&str) -> Advice,
    ) -> Option<OutdatedStep> {
        let changes = self.changes.as_ref()?;
        let mut successful = self
            .protected
            .iter()
            .filter(|path| outcomes.get(path) == StepOutcome::Succeeded);
        successful.find_map(|path| {
            let mut reasons = changes.own_reasons(path);
            if reasons.is_empty() {
                if is_handler(graph, path) {
                    return None;
                }
                reasons = changes.reasons_for(&wildcard_path(path));
            }

            if reasons.is_empty() {
                reasons.push(PlanReason::DependsOnRerun);
            }
            let root_cause = changes.root_cause(path, &reasons);
            Some(OutdatedStep {
                path: path.clone(),
                reasons,
                root_cause,
                advice: advise(path),
            })
        })
    }

    /// Whether something runs again in items that ended identically.
    pub fn intersects(&self, repeated: &RepeatedFrames) -> bool {
        let key = |item| (repeated.composite.clone(), item);
        let mut items = self
            .items
            .range(key(repeated.first_index)..key(repeated.first_index + repeated.count));
        items.next().is_some()
            || self.loops.contains_key(&repeated.composite)
            || self.contains(&repeated.composite)
            || self
                .changes
                .as_ref()
                .is_some_and(|changes| changes.is_partly_changed(&repeated.composite))
    }

    /// Whether the step, or something around it, runs again.
    pub fn contains(&self, path: &str) -> bool {
        self.is_in_rerun_path(path)
            || self
                .changes
                .as_ref()
                .is_some_and(|changes| changes.is_affected(path) && !self.protected.contains(path))
    }

    fn is_in_changed_frame(&self, path: &str) -> bool {
        self.changes
            .as_ref()
            .is_some_and(|changes| changes.is_in_changed_frame(path))
    }

    /// Whether `paths` or `loops` rerun the step. Unlike `contains`, this ignores `changes`.
    pub fn is_in_rerun_path(&self, path: &str) -> bool {
        self.is_restarted_by(&self.paths, path)
    }

    /// Whether a step is in one of the `parts`, or in an iteration after one that runs again.
    pub fn is_restarted_by(&self, parts: &SortedSet<Arc<str>>, path: &str) -> bool {
        let dots = path.match_indices('.').map(|(at, _)| at);
        dots.chain([path.len()]).any(|end| {
            let path = &path[..end];
            parts.contains(path) || self.is_later_iteration(path)
        })
    }

    fn is_later_iteration(&self, path: &str) -> bool {
        let Some((composite, key)) = path.rsplit_once('.') else {
            return false;
        };
        let first = self.loops.get(composite);
        first.is_some_and(|first| key.parse().is_ok_and(|iteration: u32| iteration > *first))
    }
}

/// Whether a step runs because of how other steps ended: a failure handler or a finalizer.
fn is_handler(graph: &Graph, path: &str) -> bool {
    let Some(step) = graph.resolve_path(path).and_then(|mut steps| steps.pop()) else {
        return false;
    };
    let section = graph.section(step.section);
    let leads_here = |node| section.handler(node) == Some(step.node);
    graph.is_finalizer(step.section, step.node) || section.nodes().any(leads_here)
}
