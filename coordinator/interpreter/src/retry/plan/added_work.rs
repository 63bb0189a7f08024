//! Which calls of a dynamic function run again in a retry.
//!
//! Calls have no edges in the graph, so this part of [`RerunSearch`] follows what the function has
//! seen. A function runs again if one of its calls does. If that call had succeeded, so does each
//! call that was made after its result was delivered, or that was given a reference to it. Equal
//! arguments prove nothing, since they may be the name of a file or a table.

use std::ops::Bound;

use dagmar_run_log::NodeStatus;
use dagmar_types::collections::SortedSet;
use dagmar_types::graph::{Composite, is_inside};
use dagmar_types::ids::{NodeNo, SectionNo};
use dagmar_types::lease::CallKey;

use super::{Causes, RerunSearch};
use crate::retry::outcomes::{RecordedCall, StepOutcome};
use crate::retry::owner_edges::OwnerEdges;
use crate::retry::{CallReuse, PlanReason};

/// The section that has run the calls of one function.
pub(super) struct SectionWithCalls<'a> {
    pub(crate) function: NodeNo,
    function_path: String,
    node: NodeNo,
    path: String,
    indices: Vec<u32>,
    composite: &'a Composite,
    calls: &'a [RecordedCall],
}

impl SectionWithCalls<'_> {
    fn path_of(&self, call: &RecordedCall) -> String {
        format!("{}.{}", self.path, call.number)
    }
}

/// Successful calls that run again.
#[derive(Default)]
struct ChangedResults {
    keys: SortedSet<CallKey>,
    first_delivery: Option<u64>,
}

impl ChangedResults {
    /// Calls must be added in the order of their deliveries.
    fn add(&mut self, call: &RecordedCall) {
        self.keys.insert(call.key);
        self.first_delivery = self.first_delivery.or(call.delivery);
    }

    fn were_passed_to(&self, call: &RecordedCall) -> bool {
        call.producers.iter().any(|key| self.keys.contains(key))
    }

    fn were_seen_before(&self, call: &RecordedCall) -> bool {
        self.first_delivery
            .is_some_and(|first| first < call.ends_seen)
    }
}

impl<'a> RerunSearch<'a> {
    /// Looks up the recorded calls of `node`. Returns `None` unless it is a section that has run
    /// calls.
    pub(super) fn section_with_calls(
        &self,
        section: SectionNo,
        node: NodeNo,
        indices: &[u32],
    ) -> Option<SectionWithCalls<'a>> {
        let composite = self.graph.composite_of(section, node)?;
        let path = self.graph.path(section, node, indices);
        let calls = self.outcomes.calls(&path);
        if calls.is_empty() {
            return None;
        }
        let function = self.graph.function_of(section, node)?;
        Some(SectionWithCalls {
            function,
            function_path: self.graph.path(section, function, indices),
            node,
            path,
            indices: indices.to_vec(),
            composite,
            calls,
        })
    }

    pub(super) fn owner_edges(
        &self,
        section: SectionNo,
        indices: &[u32],
        sections_with_calls: &[SectionWithCalls<'_>],
    ) -> OwnerEdges {
        let mut edges = OwnerEdges::default();
        for calls in sections_with_calls {
            edges.add(calls.function, calls.node);
        }
        for stream in self.graph.streams(section) {
            // A producer that has succeeded runs again because it was changed or selected. That
            // invalidates the whole map, as it would without `stream`.
            let owner = self.graph.path(section, stream.owner, indices);
            if self.outcomes.get(&owner) != StepOutcome::Succeeded {
                edges.add(stream.owner, stream.map);
            }
        }
        edges
    }

    /// Adds the calls that run again, and returns whether their function must run. `rerun_nodes`
    /// has the steps beside the section that run again for reasons of their own.
    pub(super) fn search_calls(
        &mut self,
        section: &SectionWithCalls<'_>,
        rerun_nodes: &SortedSet<NodeNo>,
        causes: Causes,
    ) -> bool {
        if rerun_nodes.contains(&section.node) {
            return true;
        }

        let mut calls = Vec::new();
        for call in section.calls {
            if self.keeps_failure(section, call) {
                self.protect_call(&section.path_of(call));
            } else {
                calls.push(call);
            }
        }

        // Find the calls that run again whether or not the function does. Each is a cause to run
        // the function too, unless the function has dropped it.
        let mut has_cause = self.is_section_a_cause(section);
        let mut repeated = SortedSet::new();
        for call in &calls {
            let path = section.path_of(call);
            let runs_again = if call.status == NodeStatus::Succeeded {
                self.search_call(section, call, causes)
            } else {
                // The function may have caught this failure, or have cancelled the call itself.
                self.has_selection_or_change(&path)
                    || (causes == Causes::AllFailures && call.status == NodeStatus::Failed)
            };
            if runs_again {
                repeated.insert(call.number);
                has_cause |= !self.outcomes.is_dropped(&path);
            }
        }

        // A function that runs again also retries its unsuccessful calls.
        let function_runs = has_cause || rerun_nodes.contains(&section.function);
        if function_runs {
            for call in calls {
                if call.status != NodeStatus::Succeeded && self.search_call(section, call, causes) {
                    repeated.insert(call.number);
                }
            }
        }
        if has_cause {
            self.rerun
                .functions
                .insert(section.function_path.as_str().into());
        }
        self.add_dependent_calls(section, &repeated);
        if function_runs && !self.marks.contains(&section.function_path) {
            self.decide_on_fresh_start(section, &repeated);
        }
        function_runs
    }

    /// Whether a definition has changed, or the section did not succeed although its function did.
    fn is_section_a_cause(&self, section: &SectionWithCalls<'_>) -> bool {
        let has_failed_alone = self.outcomes.get(&section.path) == StepOutcome::Failed
            && self.outcomes.get(&section.function_path) == StepOutcome::Succeeded;
        has_failed_alone
            || self
                .changes
                .is_some_and(|changes| changes.is_partly_changed(&section.path))
    }

    /// Returns whether the user has selected, or has changed, a step inside the call at this path.
    fn has_selection_or_change(&self, frame: &str) -> bool {
        let prefix = format!("{frame}.");
        let following = (Bound::Included(prefix.as_str()), Bound::Unbounded);
        let next_change = self
            .changes
            .and_then(|changes| changes.instances.range::<str, _>(following).next());
        next_change.is_some_and(|(path, _)| path.starts_with(&prefix))
            || self.selected.iter().any(|path| is_inside(path, frame))
    }

    /// Adds the steps of one call that run again, and returns whether there are any.
    fn search_call(
        &mut self,
        section: &SectionWithCalls<'_>,
        call: &RecordedCall,
        causes: Causes,
    ) -> bool {
        let path = section.path_of(call);
        let Some(body) = section.composite.definition(call.definition) else {
            self.restart_call(&path);
            return true;
        };
        let indices = [&section.indices[..], &[call.number]].concat();
        if self.selected.contains(&*path) {
            self.rerun_named_frame(&path, body, &indices);
            return true;
        }

        // A function that runs again gets another chance at each of its failed calls.
        let causes = match causes {
            Causes::AllFailures => causes,
            Causes::OnlyCancelled | Causes::UnhandledFailures => Causes::UnhandledFailures,
        };
        self.search_frame(body, &indices, causes)
    }

    /// Adds the calls whose keys stay the same although what they depend on may change. `repeated`
    /// has the numbers of the calls that run again for reasons of their own.
    fn add_dependent_calls(&mut self, section: &SectionWithCalls<'_>, repeated: &SortedSet<u32>) {
        // An explicit key hides the arguments, which the function can have computed from its own
        // inputs, and from constants in its code.
        let reasons = self
            .changes
            .map(|changes| changes.own_reasons(&section.function_path))
            .unwrap_or_default();
        let has_new_code = reasons.iter().any(PlanReason::concerns_code);
        let has_new_inputs = reasons.iter().any(PlanReason::concerns_inputs);
        if (has_new_code || has_new_inputs) && self.call_reuse != CallReuse::Successful {
            self.rerun.edited_sections.insert(section.path.clone());
        }

        // Sort by completion, so that each call comes after all calls whose results it may have
        // used.
        let mut calls = Vec::from_iter(section.calls);
        calls.sort_by_key(|call| (call.delivery.is_none(), call.delivery));
        // The function has done without its dropped calls, so these affect only each other.
        let mut changed = ChangedResults::default();
        let mut changed_or_dropped = ChangedResults::default();
        for call in calls {
            let path = section.path_of(call);
            let is_dropped = self.outcomes.is_dropped(&path);
            let earlier = if is_dropped {
                &changed_or_dropped
            } else {
                &changed
            };

            // A call with `idempotent: false`, such as a payment, must not be repeated merely
            // because the function's code was fixed.
            let may_hide_new_arguments = call.has_explicit_key
                && (has_new_inputs || (has_new_code && self.is_idempotent(section, call)));
            let follows_change =
                self.call_reuse != CallReuse::Successful && earlier.were_seen_before(call);
            let is_outdated =
                may_hide_new_arguments || follows_change || earlier.were_passed_to(call);
            let restarts = is_outdated && self.restart_unless_protected(section, call);

            if call.status == NodeStatus::Succeeded && (restarts || repeated.contains(&call.number))
            {
                changed_or_dropped.add(call);
                if !is_dropped {
                    changed.add(call);
                }
            }
        }
    }

    /// Restarts an outdated call. Returns false if that would repeat a step with
    /// `idempotent: false` that the user has not named.
    fn restart_unless_protected(
        &mut self,
        section: &SectionWithCalls<'_>,
        call: &RecordedCall,
    ) -> bool {
        if self.keeps_failure(section, call) {
            return false;
        }
        let path = section.path_of(call);
        let mut executed = self.outcomes.executed_non_idempotent_in(&path);
        executed.retain(|step| !self.selected.iter().any(|named| is_inside(step, named)));
        if executed.is_empty() {
            self.restart_call(&path);
            return true;
        }
        if !self.outcomes.is_dropped(&path) {
            self.rerun.protected.extend(executed);
        }
        false
    }

    /// Makes a function that runs again repeat its calls, if it must not or need not replay them.
    fn decide_on_fresh_start(&mut self, section: &SectionWithCalls<'_>, repeated: &SortedSet<u32>) {
        let has_unwound = self.outcomes.unwound_sections().contains(&section.path);
        let mut calls = Vec::from_iter(section.calls);
        calls.retain(|call| !self.outcomes.is_dropped(&section.path_of(call)));

        match self.call_reuse {
            CallReuse::OnlyNonIdempotent if !has_unwound => {
                calls.retain(|call| self.is_idempotent(section, call));
            }
            _ if !has_unwound => return,
            CallReuse::Successful => return,
            CallReuse::ValidOrRefuse => {
                let runs_again = |call: &&RecordedCall| {
                    self.rerun.paths.contains(&*section.path_of(call))
                        || (call.status == NodeStatus::Succeeded && repeated.contains(&call.number))
                };
                let is_named = self.selected.contains(&*section.function_path);
                if !is_named && !calls.iter().all(runs_again) {
                    self.rerun
                        .unwound_functions
                        .insert(section.path.clone(), section.function_path.clone());
                    return;
                }
            }
            CallReuse::ValidOrRestart | CallReuse::OnlyNonIdempotent => {}
        }

        for call in calls {
            self.restart_call(&section.path_of(call));
        }
        self.rerun.fresh_starts.insert(section.path.clone());
    }

    fn is_idempotent(&self, section: &SectionWithCalls<'_>, call: &RecordedCall) -> bool {
        let body = section.composite.definition(call.definition);
        body.is_none_or(|body| self.graph.is_idempotent(body))
    }

    /// Whether a call stays unsuccessful, because the function has tried its effect again.
    fn keeps_failure(&self, section: &SectionWithCalls<'_>, call: &RecordedCall) -> bool {
        // A new run has no steps that must not run again.
        if !call.is_repeated
            || call.status == NodeStatus::Succeeded
            || self.outcomes.non_idempotent.is_empty()
        {
            return false;
        }
        let frame = section.path_of(call);
        !self.is_idempotent(section, call)
            && !self.selected.iter().any(|path| is_inside(path, &frame))
    }

    /// Keeps the steps of a call from running again because their source has changed.
    fn protect_call(&mut self, frame: &str) {
        let Some(changes) = self.changes else { return };
        let prefix = format!("{frame}.");
        let following = (Bound::Included(prefix.as_str()), Bound::Unbounded);
        let paths = changes
            .instances
            .range::<str, _>(following)
            .map(|(path, _)| path.clone());
        self.rerun
            .protected
            .extend(paths.take_while(|path| path.starts_with(&prefix)));
    }

    fn restart_call(&mut self, path: &str) {
        self.rerun.from_scratch.insert(path.into());
        self.rerun.paths.insert(path.into());
    }
}
