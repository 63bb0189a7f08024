//! Applies changes to the registry of results, and propagates invalidations to live runs.
//!
//! The registry marks both invalidated and stale runs.
//!
//! After a run is invalidated, the leader searches the history for the runs that were built from it,
//! and marks them as stale. This file marks the runs that use a marked run later, at the moment at
//! which they do. It also copies each mark into the record that the run's deployed pipeline has of
//! it, since the status of partitions is derived from those records alone.

use std::sync::Arc;

use dagmar_results::{BuildId, BuildSummary, RegistryChange, ResultRegistry};
use dagmar_scheduler::command::ResolvedReferences;
use dagmar_scheduler::query::RunView;
use dagmar_state_types::reply::{Refusal, Reply};
use dagmar_types::collections::SortedMap;
use dagmar_types::context::{InheritedSource, RunDeployment};
use dagmar_types::ids::{RunId, RunNo};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::WallTime;

use super::AutomationTurn;
use crate::deployment::{Build, BuildSource, InputFlaw, UsedReference};

/// Why a run is cancelled that could otherwise succeed with bad results and no mark.
const NO_ROOM_FOR_MARK: &str =
    "it uses invalidated results, and the namespace has too many stale runs; remove some";

impl AutomationTurn<'_> {
    pub(super) fn on_registry_change(
        &mut self,
        namespace: &Namespace,
        mut change: RegistryChange,
    ) -> Reply {
        let mut marked = Vec::new();
        match &mut change {
            RegistryChange::Invalidate(invalidation) => marked.push(invalidation.build.clone()),
            RegistryChange::MarkStale { builds, .. } => marked.clone_from(builds),
            // Others can still be built from the partition that a removed run has made.
            RegistryChange::Forget(runs) => runs.retain(|run| {
                let mut builds = self.results[namespace].marked_builds(run);
                builds.all(|build| self.recorded_builds(namespace, build).is_empty())
            }),
            RegistryChange::SetAlias { .. } | RegistryChange::FinishSearch(_) => {}
        }

        if let Err(refusal) = Arc::make_mut(&mut self.results[namespace]).apply(change) {
            return Reply::Refused(Refusal::Results(refusal));
        }
        for build in &marked {
            self.copy_marks_to_pipeline(namespace, build);
        }
        Reply::Done
    }

    /// For a state from a backup: takes over the registries that are newer in the store.
    pub fn restore_results(&mut self, copies: &SortedMap<Namespace, ResultRegistry>) {
        for namespace in &Vec::from_iter(self.runs.namespaces().names().cloned()) {
            Arc::make_mut(&mut self.results[namespace]).restore(copies.get(namespace).cloned());
            let registry = self.results[namespace].clone();
            let invalidated = registry
                .invalidations()
                .map(|invalidation| &invalidation.build);
            for build in invalidated.chain(registry.stale_builds().map(|stale| &stale.build)) {
                self.copy_marks_to_pipeline(namespace, build);
            }
        }
    }

    /// The generations of a run that its pipeline still has as a latest build.
    fn recorded_builds(&self, namespace: &Namespace, build: &BuildSummary) -> Vec<Build> {
        let Some(pipeline) = self.deployments[namespace].get(&build.pipeline) else {
            return Vec::new();
        };
        let records = pipeline.builds_of(build.partitions.as_ref());
        let mut own = Vec::from_iter(records.filter(|record| record.run == build.id.run));
        own.dedup_by_key(|record| record.generation);
        own.into_iter().cloned().collect()
    }

    fn copy_marks_to_pipeline(&mut self, namespace: &Namespace, build: &BuildSummary) {
        for recorded in self.recorded_builds(namespace, build) {
            let run = recorded.run;
            let generation = recorded.generation;
            let registry = &self.results[namespace];
            let Some(cause) = registry.cause_of(&BuildId::new(&run, generation)) else {
                continue;
            };
            let is_invalidated = registry.invalidation(&run, generation).is_some();
            self.deployments[namespace].change(&build.pipeline, |pipeline, _| {
                if is_invalidated {
                    pipeline.on_run_invalidated(&run);
                }
                let stamp = pipeline.changed;
                pipeline.amend_build(build.partitions.as_ref(), &run, generation, |record| {
                    if is_invalidated {
                        record.invalidated.get_or_insert(stamp);
                    } else if record.flaw.is_none() {
                        let run = cause.run.clone();
                        record.flaw = Some(Box::new(InputFlaw::Invalidated { run }));
                    }
                });
            });
        }
    }

    /// Drops the marks that a removed run with the same id has left. Call it for a new run.
    pub(super) fn forget_marks_of_reused_id(&mut self, number: RunNo) {
        let run = self.runs.get(number);
        let has_marks = self.results[run.namespace()]
            .marked_builds(run.run_id())
            .next()
            .is_some();
        if run.generation() == 0 && has_marks {
            let forget = RegistryChange::Forget(vec![run.run_id().clone()]);
            // This change is never refused.
            let _ = Arc::make_mut(&mut self.results[run.namespace()]).apply(forget);
        }
    }

    /// Whether a result to which a run refers has been invalidated.
    pub fn has_invalid_target(&self, number: RunNo, resolved: &ResolvedReferences) -> bool {
        let registry = &self.results[self.runs.get(number).namespace()];
        resolved.context.reference_targets().any(|target| {
            let run = RunId::new(&target.run_id);
            registry.invalidation(&run, target.generation).is_some()
        })
    }

    /// `has_moved` says whether the targets differ from those with which the run was submitted.
    pub fn on_references_stored(
        &mut self,
        number: RunNo,
        has_moved: bool,
        sources: &[InheritedSource],
    ) {
        if self.runs.get(number).is_stopping() {
            return;
        }
        if has_moved && self.runs.get(number).generation() > 0 {
            self.forget_kept_steps(number);
            self.inherit_from_upstream(number);
        }
        self.end_repetition_if_references_moved(number);

        // A result can have got a flaw after the leader read its sources.
        let mut sources = BuildSource::from_messages(sources);
        let run = self.runs.get(number);
        let pipelines = &self.deployments[run.namespace()].rows.pipelines;
        for used in UsedReference::all_of(run.context()) {
            sources.extend(used.current_flaws(pipelines, &self.results[run.namespace()]));
        }
        self.inherit(number, sources);
        self.inherit_mark(number);
    }

    /// Marks a run as stale if one of its inputs, its references or its parent is marked. Call it
    /// whenever some of those have been fixed.
    pub(super) fn inherit_mark(&mut self, number: RunNo) {
        let run = self.runs.get(number);
        if !self.results[run.namespace()].has_marks() {
            return;
        }
        for source in self.sources_of_run(run) {
            self.inherit_from(number, &source);
        }
    }

    fn sources_of_run(&self, run: RunView<'_>) -> Vec<BuildId> {
        let context = run.context();
        let mut sources = Vec::new();
        if !context.awaits_references {
            for target in context.reference_targets() {
                sources.push(BuildId::new(&RunId::new(&target.run_id), target.generation));
            }
        }
        if let Some(deployment) = &context.deployment {
            sources.extend(self.upstream_builds(run, deployment));
        }
        if let Some(parent) = run.parent() {
            sources.push(BuildId::new(parent.run_id(), parent.generation()));
        }
        sources
    }

    fn upstream_builds(&self, run: RunView<'_>, deployment: &RunDeployment) -> Vec<BuildId> {
        let inputs = deployment.build.iter().flat_map(|build| &build.sources);
        let mut builds = Vec::from_iter(
            inputs.map(|input| BuildId::new(&RunId::new(&input.run_id), input.generation)),
        );
        if !builds.is_empty() {
            return builds;
        }

        // A run without a partition names the runs that have triggered it, but not their generations.
        // A marked generation counts unless its pipeline has a later success of the same run.
        for upstream in &deployment.upstream_runs {
            for marked in self.results[run.namespace()].marked_builds(&RunId::new(upstream)) {
                let records = self.recorded_builds(run.namespace(), marked);
                let is_repaired = records.iter().any(|record| {
                    record.has_succeeded() && record.generation > marked.id.generation
                });
                if !is_repaired {
                    builds.push(marked.id.clone());
                }
            }
        }
        builds
    }

    /// Passes the mark of a run that has just ended on to its pipeline and to its parent.
    pub(super) fn pass_on_mark(&mut self, number: RunNo) {
        let run = self.runs.get(number);
        if !self.results[run.namespace()].has_marks() {
            return;
        }
        let namespace = run.namespace().clone();
        let build = BuildSummary::new(run.run_id(), run.generation(), run.context());
        if let Some(parent) = run.parent() {
            self.inherit_from(parent.number(), &build.id);
        }
        // A pipeline without partitions has had no record of the run until now.
        self.copy_marks_to_pipeline(&namespace, &build);
    }

    /// Marks a run whose step was restoring a cached result while that result was invalidated.
    pub(super) fn inherit_from_cache(
        &mut self,
        number: RunNo,
        source: &RunId,
        started_at: WallTime,
    ) {
        let registry = &self.results[self.runs.get(number).namespace()];
        if !registry.has_marks() {
            return;
        }
        // A step that started after the invalidation has got the result of a later generation.
        let cause = registry
            .invalidations_of(source)
            .find(|invalidation| started_at <= invalidation.at)
            .map(|invalidation| invalidation.build.id.clone());
        if let Some(cause) = cause {
            self.inherit_from(number, &cause);
        }
    }

    fn inherit_from(&mut self, number: RunNo, source: &BuildId) {
        let run = self.runs.get(number);
        let registry = &self.results[run.namespace()];
        let Some(cause) = registry.cause_of(source).cloned() else {
            return;
        };
        let build = BuildSummary::new(run.run_id(), run.generation(), run.context());
        let namespace = run.namespace().clone();
        let mark = RegistryChange::MarkStale {
            cause,
            builds: vec![build],
        };
        if self.on_registry_change(&namespace, mark) != Reply::Done {
            self.cancel_unless_stopping(number, NO_ROOM_FOR_MARK);
        }
    }
}
