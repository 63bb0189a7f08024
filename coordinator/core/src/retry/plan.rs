//! The steps that run again: the causes of a failure, and everything downstream of them.
//!
//! The search descends only into frames (items, iterations and branches) with a failure, a change
//! or a selected step. A *source* is a node whose result may change, so its successors run again. A
//! map with one failed item is a source, although its other items keep their results.

use std::collections::BTreeSet;

use dagmar_common::graph::{Graph, NodeKind};
use dagmar_common::ids::{CompositeNo, NodeNo, SectionNo};
use dagmar_common::record::NodeStatus;
use dagmar_common::record::retry::RetrySelection;

use super::marks::MarkedSteps;
use super::outcomes::{StepOutcome, StepOutcomes};
use super::{GraphChanges, RerunSet};
use crate::rules::failure_causes;

/// Which steps are retried besides those selected by name. Cancelled steps always are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Causes {
    Cancelled,
    Failed,
    AllFailed,
}

struct RerunSearch<'a> {
    graph: &'a Graph,
    outcomes: &'a StepOutcomes,
    selected: BTreeSet<&'a str>,
    changes: Option<&'a GraphChanges>,
    rerun: RerunSet,
}

/// Returns what runs again; None if nothing is left to run, not even an unstarted item.
pub(super) fn rerun_set(
    graph: &Graph,
    selection: &RetrySelection,
    marks: &MarkedSteps,
    outcomes: &StepOutcomes,
    changes: Option<&GraphChanges>,
) -> Option<RerunSet> {
    let (causes, mut selected) = match selection {
        RetrySelection::Failed => (Causes::Failed, BTreeSet::new()),
        RetrySelection::AllFailed => (Causes::AllFailed, BTreeSet::new()),
        RetrySelection::Named(paths) => (
            Causes::Cancelled,
            paths.iter().map(String::as_str).collect(),
        ),
    };

    // The result of a marked step changes, as if it ran again.
    selected.extend(marks.paths().map(String::as_str));
    let mut search = RerunSearch {
        graph,
        outcomes,
        selected,
        changes,
        rerun: RerunSet::default(),
    };
    search
        .search_frame(SectionNo(0), &[], causes)
        .then_some(search.rerun)
}

impl RerunSearch<'_> {
    /// Looks at one frame; true if something in it runs again.
    fn search_frame(&mut self, number: SectionNo, indices: &[u32], causes: Causes) -> bool {
        let graph = self.graph;
        let outcomes = self.outcomes;
        let section = graph.section(number);
        let led_to_fail = self.led_to_fail(number, indices);

        let mut sources = Vec::new();
        let mut rerun_nodes = BTreeSet::new();
        for node in section.nodes() {
            if section.kind(node).is_terminal() {
                continue;
            }
            let path = graph.path(number, node, indices);
            let is_unhandled = || !section.has_on_failure(node) || led_to_fail.contains(&node);
            let is_cause = match outcomes.get(&path) {
                StepOutcome::Cancelled => true,
                // Only by name: the task may have run, and must not run twice.
                StepOutcome::Interrupted => !graph.runs_once(section.kind(node)),
                StepOutcome::Failed => match causes {
                    Causes::Cancelled => false,
                    Causes::Failed => is_unhandled(),
                    Causes::AllFailed => true,
                },
                // Only by name: the task must not be started twice automatically.
                StepOutcome::Unknown | StepOutcome::Succeeded | StepOutcome::Skipped => false,
            };

            let is_changed = self
                .changes
                .is_some_and(|changes| changes.is_changed(&path));
            // A named composite also repeats the steps in it that have succeeded.
            if self.selected.contains(&*path)
                && matches!(section.kind(node), NodeKind::Composite(_))
            {
                self.rerun.from_scratch.insert(path.as_str().into());
            }
            let is_selected = self.selected.contains(&*path)
                || (is_changed && !outcomes.is_executed_non_idempotent(&path));
            let is_source = match section.kind(node) {
                NodeKind::Composite(composite) if !is_selected => {
                    self.search_composite(composite, &path, indices, is_cause, causes)
                }
                _ => is_cause || is_selected,
            };

            if is_source {
                sources.push(node);
            }

            // A failed composite is left out: listing it would also discard its successful items.
            if is_selected || (is_cause && !matches!(section.kind(node), NodeKind::Composite(_))) {
                rerun_nodes.insert(node);
            }
        }

        let has_sources = !sources.is_empty();
        self.add_with_downstream(number, indices, rerun_nodes, sources);
        has_sources
    }

    /// Records that these nodes of a frame run again, and so does all that follows the `sources`.
    fn add_with_downstream(
        &mut self,
        number: SectionNo,
        indices: &[u32],
        mut rerun_nodes: BTreeSet<NodeNo>,
        mut sources: Vec<NodeNo>,
    ) {
        let graph = self.graph;
        let section = graph.section(number);
        let path = |node: NodeNo| graph.path(number, node, indices);

        let mut reached = rerun_nodes.clone();
        let mut downstream = BTreeSet::new();
        if !sources.is_empty() {
            // Finalizers come after everything that runs again.
            for condition in &graph.conditions {
                let is_finalizer = condition.section == number && condition.ends_section;
                if is_finalizer && sources != [condition.node] {
                    downstream.insert(condition.node);
                }
                if is_finalizer && reached.insert(condition.node) {
                    sources.push(condition.node);
                }
            }
        }
        while let Some(node) = sources.pop() {
            for &target in section.edges(node).targets {
                downstream.insert(target);
                if reached.insert(target) {
                    sources.push(target);
                }
            }
        }

        for node in downstream {
            self.rerun.from_scratch.insert(path(node).into());
        }
        // Being downstream is not enough to repeat a step with `idempotent: false`.
        for node in reached {
            if !self.outcomes.is_executed_non_idempotent(&path(node)) {
                rerun_nodes.insert(node);
            } else if !rerun_nodes.contains(&node) {
                self.rerun.protected.insert(path(node).into());
            }
        }

        self.rerun.reopens_composites |= rerun_nodes
            .iter()
            .any(|node| matches!(section.kind(*node), NodeKind::Composite(_)));
        self.rerun
            .paths
            .extend(rerun_nodes.into_iter().map(|node| path(node).into()));
    }

    /// Looks into the frames of a composite; true if it runs again, if only in part.
    fn search_composite(
        &mut self,
        composite: CompositeNo,
        path: &str,
        indices: &[u32],
        is_cause: bool,
        causes: Causes,
    ) -> bool {
        let composite = self.graph.composite(composite);
        let is_changed = self
            .changes
            .is_some_and(|changes| changes.is_partly_changed(path));

        // Cancelled: some frames never started. Failed without frames: its parameter was missing.
        let is_cancelled = self.outcomes.get(path) == StepOutcome::Cancelled;
        let has_unopened_frames = is_cancelled || self.outcomes.frames(path).next().is_none();
        let mut is_source = is_changed || (is_cause && has_unopened_frames);
        let mut reruns_items = is_changed;
        self.rerun.continues_composites |= is_cancelled;
        let outcomes = self.outcomes;
        let frames = outcomes.frames(path).flat_map(|key| {
            composite
                .frames_with_key(key)
                .into_iter()
                .map(move |(frame, body)| (key, frame, body))
        });
        for (key, frame, body) in frames {
            let indices: Vec<u32> = indices.iter().copied().chain([frame]).collect();
            let item = format!("{path}.{key}");
            let runs_again = if self.selected.contains(&*item) {
                // A frame without a failure runs again as a whole.
                if !self.search_frame(body, &indices, Causes::Failed) {
                    self.rerun.from_scratch.insert(item.as_str().into());
                    self.rerun.paths.insert(item.into());
                    self.rerun.reopens_composites = true;
                }
                true
            } else if is_cause || causes == Causes::AllFailed {
                self.search_frame(body, &indices, causes)
            } else {
                // The failures in this composite are not retried, but it may contain a selected or
                // changed step.
                let has_changes = self
                    .changes
                    .is_some_and(|changes| !changes.instances.is_empty());
                (has_changes || !self.selected.is_empty())
                    && self.search_frame(body, &indices, Causes::Cancelled)
            };

            is_source |= runs_again;
            reruns_items |= runs_again && composite.reducer() != Some(body);
            if runs_again && composite.is_loop() {
                let first = self.rerun.loops.entry(path.into()).or_insert(frame);
                *first = frame.min(*first);
            }
        }

        // The reducer combines all items, so its result is invalid if any of them changes.
        if is_source && let Some(reducer) = composite.reducer() {
            let frame = format!("{path}.{}", composite.frame_key(0, reducer));
            if reruns_items {
                self.rerun.from_scratch.insert(frame.as_str().into());
            }
            self.rerun.paths.insert(frame.into());
        }
        is_source
    }

    /// The nearest failed steps upstream of each reached `fail`, following taken edges backwards.
    fn led_to_fail(&self, number: SectionNo, indices: &[u32]) -> BTreeSet<NodeNo> {
        let section = self.graph.section(number);
        failure_causes(section, |node| {
            match self.outcomes.get(&self.graph.path(number, node, indices)) {
                StepOutcome::Succeeded => NodeStatus::Succeeded,
                StepOutcome::Failed | StepOutcome::Unknown => NodeStatus::Failed,
                StepOutcome::Skipped => NodeStatus::Skipped,
                StepOutcome::Cancelled | StepOutcome::Interrupted => NodeStatus::Cancelled,
            }
        })
    }
}
