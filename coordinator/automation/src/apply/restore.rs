//! Adjusts restored automation for what the old cluster may have done since the backup, so that no
//! event starts a second run.
//!
//! These methods change the state outside of an entry, which is safe only before it is replicated.

use dagmar_scheduler::SchedulerState;
use dagmar_scheduler::query::RunView;
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::RunId;
use dagmar_types::namespace::Namespace;
use dagmar_types::time::WallTime;

use super::AutomationTurn;
use crate::deployment::{Build, HandledEvent};
use crate::state::Automation;

/// The name in `paused by …`.
const PIPELINE_PAUSED_BY: &str = "a restore, because a run with `idempotent: false` was lost";

/// A run that only a later backup has.
pub struct LostRun {
    pub namespace: Namespace,
    pub run: RunId,
    /// Its pipeline, if that was paused because it might start the run again.
    pub paused_pipeline: Option<String>,
}

impl AutomationTurn<'_> {
    /// Keeps the event of a finished run from starting another.
    pub fn mark_handled(&mut self, namespace: &Namespace, event: &HandledEvent) {
        let kept_keys = self.runs.ruleset.idempotency_keys as usize;
        self.deployments[namespace].change(&event.deployment.pipeline, |pipeline, _| {
            pipeline.mark_handled(event, kept_keys);
        });
    }

    /// Adopts the events that a later state has handled, and returns the runs that only it has.
    /// The event of such a run may start it again, unless that could repeat a non-idempotent step.
    pub fn adopt_handled(
        &mut self,
        later: &Automation,
        later_runs: &SchedulerState,
        is_finished: impl Fn(&Namespace, &RunId) -> bool,
    ) -> Vec<LostRun> {
        let mut lost_runs = Vec::new();
        let mut repeated = SortedMap::<&Namespace, Vec<HandledEvent>>::new();
        for run in later_runs.runs() {
            let namespace = run.namespace();
            if self
                .runs
                .runs_in(namespace)
                .find_run(run.run_id())
                .is_some()
                || is_finished(namespace, run.run_id())
            {
                continue;
            }
            let mut paused_pipeline = None;
            if run.generation() == 0
                && let Some(event) = HandledEvent::of(&run.record())
            {
                if run.has_non_idempotent_step() {
                    paused_pipeline = self.prevent_repetition(run, &event);
                } else {
                    repeated.entry(namespace).or_default().push(event);
                }
            }
            lost_runs.push(LostRun {
                namespace: namespace.clone(),
                run: run.run_id().clone(),
                paused_pipeline,
            });
        }

        let kept_keys = self.runs.ruleset.idempotency_keys as usize;
        for (namespace, deployments) in self.deployments.iter_mut() {
            let repeated = repeated.remove(namespace).unwrap_or_default();
            for (name, later_pipeline) in later.deployments[namespace].iter() {
                deployments.change(name, |pipeline, _| {
                    pipeline.adopt_builds(later_pipeline);
                    pipeline.adopt_handled(later_pipeline, &repeated, kept_keys);
                });
            }
        }
        lost_runs
    }

    /// Keeps the trigger of a lost run from starting it again. Returns the name of its pipeline if
    /// that had to be paused.
    fn prevent_repetition(&mut self, lost: RunView<'_>, event: &HandledEvent) -> Option<String> {
        let name = event.deployment.pipeline.clone();
        self.deployments[lost.namespace()].get(&name)?;
        // A schedule is only a position, so it cannot skip a single run. A partition without a
        // build would be started again.
        let must_pause = lost.context().scheduled_time.is_some() || event.partition.is_some();
        if !must_pause {
            self.mark_handled(lost.namespace(), event);
            return None;
        }
        self.deployments[lost.namespace()].change(&name, |pipeline, _| {
            pipeline.pause(PIPELINE_PAUSED_BY);
        });
        Some(name)
    }

    /// Continues the stamps of pipelines above all that the old cluster can have given to its
    /// builds.
    pub fn skip_stamps_until(&mut self, now: WallTime) {
        for namespace in self.runs.namespaces().names() {
            // No cluster changes its pipelines every microsecond.
            let stamp = &mut self.deployments[namespace].rows.stamp;
            stamp.0 = stamp.0.max(now.0.unsigned_abs());
        }
    }

    /// Tells the parents and dependants of a run that was live at the backup what it has built since.
    pub fn report_archived_build(&mut self, namespace: &Namespace, event: &HandledEvent) {
        let Some(run) = self.runs.runs_in(namespace).find_run(&event.run) else {
            return;
        };
        let number = run.number();
        if event.generation == 0 && run.is_awaited_by_parent() {
            self.record_archived_child(number, event);
        }

        // Only the history knows whether a queued run has counted. A run that had started triggers
        // its dependants when it is marked as archived.
        let run = self.runs.get(number);
        let deployment = run.context().deployment.as_ref();
        let is_queued = deployment.is_some_and(|deployment| deployment.build.is_none());
        let has_succeeded = event.build.as_ref().is_some_and(Build::has_succeeded);
        if is_queued && has_succeeded && run.generation() <= event.generation {
            self.trigger_downstream(number);
        }
    }

    /// Records that a run has ended after the backup, so nobody knows whether it was delivered.
    pub fn doubt_deliveries(&mut self, namespace: &Namespace, ended_at: WallTime) {
        self.deliveries[namespace].add_unlisted(ended_at);
    }

    /// Records which builds have lost their runs after the backup. `removed_at` has the latest
    /// removal of each id, which a later run may have got again.
    pub fn mark_removed_runs(
        &mut self,
        namespace: &Namespace,
        removed_at: &SortedMap<RunId, WallTime>,
    ) {
        let is_removed = |build: &Build| removed_at.get(&build.run) >= Some(&build.started.time);
        let deployments = &mut self.deployments[namespace];
        for name in Vec::from_iter(deployments.iter().map(|(name, _)| name.clone())) {
            deployments.change(&name, |pipeline, _| {
                let builds = pipeline.builds_to_remove(&is_removed);
                pipeline.mark_removed(&builds);
            });
        }
    }

    /// Records that a run was removed after the backup.
    pub fn dismiss_deliveries(&mut self, namespace: &Namespace, run: &RunId) {
        self.deliveries[namespace].dismiss(run);
    }
}
