//! The steps that run again: the causes of a failure, and everything downstream of them.
//!
//! The search descends only into frames (items, iterations and branches) with a failure, a change
//! or a selected step. The successors of a node whose result may change (`sources`) run again. That
//! includes a map with one failed item, although its other items keep their results.

mod added_work;

use dagmar_run_log::NodeStatus;
use dagmar_run_log::retry::RetrySelection;
use dagmar_types::collections::SortedSet;
use dagmar_types::graph::{Graph, NodeKind};
use dagmar_types::ids::{CompositeNo, NodeNo, SectionNo};

use super::marks::AdoptedSteps;
use super::outcomes::{StepOutcome, StepOutcomes};
use super::owner_edges::OwnerEdges;
use super::rerun_set::RerunSet;
use super::{CallReuse, GraphChanges, RetryPlanner};
use crate::rules::failure_causes;

/// Which steps are retried besides those selected by name. Cancelled steps always are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Causes {
    OnlyCancelled,
    /// Also failed steps that have no handler, or whose handler led to `fail`.
    UnhandledFailures,
    AllFailures,
}

struct RerunSearch<'a> {
    graph: &'a Graph,
    outcomes: &'a StepOutcomes,
    selected: SortedSet<&'a str>,
    marks: &'a AdoptedSteps,
    changes: Option<&'a GraphChanges>,
    call_reuse: CallReuse,
    rerun: RerunSet,
}

impl RetryPlanner<'_> {
    /// Returns what runs again; None if nothing is left to run, not even an unstarted item.
    pub(super) fn rerun_set(&self) -> Option<RerunSet> {
        let causes = match self.selection {
            RetrySelection::Failed => Causes::UnhandledFailures,
            RetrySelection::AllFailed => Causes::AllFailures,
            RetrySelection::Named(_) => Causes::OnlyCancelled,
        };

        // The result of an adopted step changes, as if it ran again.
        let named = self.selection.named().into_iter().flatten();
        let selected = named.chain(self.marks.paths()).map(String::as_str);
        let mut search = RerunSearch {
            graph: self.graph,
            outcomes: &self.outcomes,
            selected: selected.collect(),
            marks: &self.marks,
            changes: self.changes.as_ref(),
            call_reuse: self.call_reuse,
            rerun: RerunSet::default(),
        };
        let has_work = search.search_frame(self.section, &self.indices, causes);
        has_work.then_some(search.rerun)
    }
}

impl RerunSearch<'_> {
    /// Adds what runs again in one frame to `self.rerun`, and returns whether there is anything.
    /// `indices` has the number of the frame in each enclosing composite.
    fn search_frame(&mut self, number: SectionNo, indices: &[u32], causes: Causes) -> bool {
        let graph = self.graph;
        let section = graph.section(number);
        let led_to_fail = self.led_to_fail(number, indices);

        let mut sources = Vec::new();
        let mut rerun_nodes = SortedSet::new();
        let mut sections_with_calls = Vec::new();
        for node in section.steps() {
            let kind = section.kind(node);
            let path = graph.path(number, node, indices);
            let is_unhandled = || !section.has_on_failure(node) || led_to_fail.contains(&node);
            let is_cause = match self.outcomes.get(&path) {
                StepOutcome::Succeeded | StepOutcome::Skipped => false,
                StepOutcome::Cancelled => true,
                StepOutcome::Failed => match causes {
                    Causes::OnlyCancelled => false,
                    Causes::UnhandledFailures => is_unhandled(),
                    Causes::AllFailures => true,
                },
                // A task that may have run and must not run twice is repeated only if it is named.
                StepOutcome::Interrupted => !graph.runs_once(kind),
                StepOutcome::Unknown => false,
            };

            let is_named = self.selected.contains(&*path);
            if is_named && matches!(kind, NodeKind::Composite(_)) {
                // A named composite also repeats the steps in it that have succeeded.
                self.rerun.from_scratch.insert(path.as_str().into());
            }

            let reruns_whole = is_named || self.reruns_for_change(&path);
            if let Some(calls) = self.section_with_calls(number, node, indices) {
                // Its calls are searched below, when it is known whether its function runs again.
                if reruns_whole {
                    rerun_nodes.insert(node);
                }
                sections_with_calls.push(calls);
            } else if !reruns_whole && let NodeKind::Composite(composite) = kind {
                // The composite stays out of `rerun_nodes`, so that it keeps its successful items.
                if self.search_composite(composite, &path, indices, is_cause, causes) {
                    sources.push(node);
                }
            } else if reruns_whole || is_cause {
                sources.push(node);
                rerun_nodes.insert(node);
            }
        }

        for calls in &sections_with_calls {
            if self.search_calls(calls, &rerun_nodes, causes) && rerun_nodes.insert(calls.function)
            {
                sources.push(calls.function);
            }
        }

        if sources.is_empty() {
            return false;
        }
        let owner_edges = self.owner_edges(number, indices, &sections_with_calls);
        self.add_with_downstream(number, indices, rerun_nodes, sources, owner_edges);
        true
    }

    /// Whether the step has changed since the earlier run, and may be repeated.
    fn reruns_for_change(&self, path: &str) -> bool {
        self.changes.is_some_and(|changes| changes.is_changed(path))
            && !self.outcomes.is_executed_non_idempotent(path)
    }

    /// Records that these nodes of a frame run again, and so does all that follows the `sources`.
    fn add_with_downstream(
        &mut self,
        number: SectionNo,
        indices: &[u32],
        mut rerun_nodes: SortedSet<NodeNo>,
        mut sources: Vec<NodeNo>,
        mut owner_edges: OwnerEdges,
    ) {
        let graph = self.graph;
        let section = graph.section(number);
        let path = |node: NodeNo| graph.path(number, node, indices);

        // `downstream` collects the nodes that follow a source. `reached` has `rerun_nodes` too.
        let mut downstream = SortedSet::new();
        let mut reached = rerun_nodes.clone();

        // These finalizers follow all other steps of the section, without an edge from them.
        let finalizers = graph.ending_finalizers(number);
        // Finalizers do not follow each other, so those that the loop adds must not count.
        let initial_sources = sources.clone();
        for finalizer in finalizers {
            let is_only_source = initial_sources == [finalizer];
            if !is_only_source {
                downstream.insert(finalizer);
            }
            if reached.insert(finalizer) {
                sources.push(finalizer);
            }
        }

        while let Some(node) = sources.pop() {
            for &target in section.edges(node).targets {
                if owner_edges.contains(node, target) && !downstream.contains(&node) {
                    if owner_edges.follow(target) {
                        self.rerun.reopens_composites = true;
                        sources.push(target);
                    }
                } else if downstream.insert(target) {
                    // A source is visited again here, because what it owns now starts from scratch.
                    reached.insert(target);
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

    /// Looks into the frames of a composite; true if it runs again, if only in part. `is_cause`
    /// says whether the way in which the composite itself ended is among the `causes`.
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

        // The search below cannot find frames that never opened. A composite may have such frames if
        // it was cancelled, or if it failed before the first one, as for a missing parameter.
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
            if outcomes.is_dropped(&item) {
                // This item runs only if its producer yields it again, so it is no cause.
                self.search_frame(body, &indices, Causes::UnhandledFailures);
                continue;
            }
            let runs_again = if self.selected.contains(&*item) {
                self.rerun_named_frame(&item, body, &indices);
                true
            } else if is_cause || causes == Causes::AllFailures {
                self.search_frame(body, &indices, causes)
            } else {
                // The failures in this composite are not retried, but it may contain a selected or
                // changed step.
                let has_changes = self.changes.is_some_and(GraphChanges::needs_search);
                (has_changes || !self.selected.is_empty())
                    && self.search_frame(body, &indices, Causes::OnlyCancelled)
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

    /// Retries the failures in a frame that the user has named, or all of it if it has none.
    fn rerun_named_frame(&mut self, path: &str, body: SectionNo, indices: &[u32]) {
        if !self.search_frame(body, indices, Causes::UnhandledFailures) {
            self.rerun.from_scratch.insert(path.into());
            self.rerun.paths.insert(path.into());
            self.rerun.reopens_composites = true;
        }
    }

    /// The nearest failed steps upstream of each reached `fail`, following taken edges backwards.
    fn led_to_fail(&self, number: SectionNo, indices: &[u32]) -> SortedSet<NodeNo> {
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
