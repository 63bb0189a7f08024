//! Makes versions of deployed pipelines current: one by itself, or several as a release.
//!
//! Everything is checked before anything changes, and no run starts within a command. So no run
//! ever starts while only a part of a release is current.
//!
//! A release pauses (withdraws) the pipelines that it no longer contains. A later release or a
//! rollback can reinstate them.

use std::sync::Arc;

use dagmar_state_types::effect::EntryContext;
use dagmar_state_types::reply::{PipelineRefusal, Refusal, Reply};
use dagmar_types::collections::SortedMap;
use dagmar_types::graph::PipelineSettings;
use dagmar_types::namespace::Namespace;
use dagmar_types::time::WallTime;

use super::AutomationTurn;
use crate::deployment::{
    Activation, DeployedPipeline, Membership, Moment, NewVersion, PipelineVersion, RecordLoss,
    Release, ReleaseAction, ReleaseChange, Transition,
};

impl AutomationTurn<'_> {
    /// Deploys or rolls back one pipeline. The reply has the number of its version.
    pub(super) fn activate(
        &mut self,
        entry: EntryContext,
        namespace: &Namespace,
        name: &Arc<str>,
        activation: Activation,
    ) -> Result<Reply, Refusal> {
        self.check_activations(namespace, &SortedMap::from([(&**name, &activation)]))?;
        self.deployments[namespace].check_activation(name, &activation)?;
        let is_deploy = matches!(activation.version, NewVersion::Deployed(_));
        if let NewVersion::RolledBack { number } = &activation.version {
            self.mark_rolled_back(namespace, name, Some(*number));
        }
        self.apply_activation(entry, namespace, name, activation);

        let number = self.deployments[namespace].change(name, |pipeline, _| {
            pipeline.trust_current_version();
            // Whoever deploys a withdrawn pipeline by itself wants it to run again.
            if is_deploy && pipeline.rollout.is_withdrawn() {
                pipeline.reinstate(Membership::Independent, entry.wall);
            }
            pipeline.current
        });
        Ok(Reply::Created(number.unwrap_or_default().into()))
    }

    /// Deploys or rolls back a release. The reply has its number.
    pub(super) fn on_release(
        &mut self,
        entry: EntryContext,
        namespace: &Namespace,
        change: ReleaseChange,
    ) -> Result<Reply, Refusal> {
        self.deployments[namespace].check_release(&change)?;
        self.check_activations(namespace, &change.activations())?;
        let number = self.apply_release(entry, namespace, change);
        Ok(Reply::Created(number.into()))
    }

    fn apply_release(
        &mut self,
        entry: EntryContext,
        namespace: &Namespace,
        change: ReleaseChange,
    ) -> u32 {
        let next_number = self.deployments[namespace].releases().next_number();
        let cause = match change.action {
            ReleaseAction::Deploy(_) => format!("release {next_number}"),
            ReleaseAction::RollBack { number } => format!("the rollback of release {number}"),
        };
        if let ReleaseAction::RollBack { number } = &change.action {
            self.mark_versions_of_release(namespace, *number);
        }

        let mut transitions = SortedMap::new();
        for (name, update) in change.updates {
            if !update.is_change() {
                continue;
            }
            if let Some(activation) = update.activation {
                self.apply_activation(entry, namespace, &name, activation);
            }
            let transition = self.deployments[namespace].change(&name, |pipeline, _| {
                match update.membership {
                    Membership::Withdrawn => pipeline.withdraw(&cause),
                    membership => pipeline.reinstate(membership, entry.wall),
                }
                Transition {
                    before: update.before,
                    after: pipeline.rollout_state(),
                }
            });
            transitions.extend(transition.map(|transition| (name, transition)));
        }

        let releases = &mut self.deployments[namespace].rows.releases;
        match change.action {
            ReleaseAction::Deploy(origin) => {
                let release = Release {
                    number: next_number,
                    created: entry.wall,
                    origin,
                    transitions,
                    is_rolled_back: false,
                };
                releases.add(release, self.runs.ruleset.pipeline_history as usize);
                next_number
            }
            ReleaseAction::RollBack { number } => {
                releases.mark_rolled_back(number);
                number
            }
        }
    }

    fn mark_versions_of_release(&mut self, namespace: &Namespace, number: u32) {
        let Some(release) = self.deployments[namespace].releases().get(number).cloned() else {
            return;
        };
        for (name, transition) in &release.transitions {
            let target = transition.before.map(|before| before.version);
            self.mark_rolled_back(namespace, name, target);
        }
    }

    /// Marks the versions that a return to `target` abandons. Without a target, that is all of them.
    ///
    /// Call it before any activation, because a reset writes down what is stale at that moment.
    fn mark_rolled_back(&mut self, namespace: &Namespace, name: &str, target: Option<u32>) {
        self.deployments[namespace].change(name, |pipeline, _| {
            for version in target.unwrap_or(0) + 1..=pipeline.current {
                pipeline.rolled_back.add(version);
            }
            pipeline.measure_definition();
        });
    }

    pub(super) fn adopt_version(
        &mut self,
        namespace: &Namespace,
        name: &str,
        version: u32,
        by: &str,
    ) -> Result<Reply, PipelineRefusal> {
        let deployments = &mut self.deployments[namespace];
        let pipeline = deployments.get(name).ok_or(PipelineRefusal::NotFound)?;
        if !pipeline.rolled_back.contains(version) {
            return Err(PipelineRefusal::NotRolledBack(version));
        }
        deployments.change(name, |pipeline, _| {
            pipeline.rolled_back.adopt_version(version, by);
            pipeline.measure_definition();
        });
        Ok(Reply::Done)
    }

    /// Makes a checked version current. The first one creates the pipeline.
    fn apply_activation(
        &mut self,
        entry: EntryContext,
        namespace: &Namespace,
        name: &Arc<str>,
        activation: Activation,
    ) {
        let kept = self.runs.ruleset.pipeline_history as usize;
        let deployments = &mut self.deployments[namespace];
        if deployments.get(name).is_none() {
            let new = DeployedPipeline {
                created: entry.wall,
                ..Default::default()
            };
            deployments.rows.pipelines.insert(name.clone(), new.into());
        }

        let is_reset = deployments
            .get(name)
            .is_some_and(|pipeline| pipeline.needs_reset(&activation.settings));
        if is_reset {
            let registry = &mut self.results[namespace];
            deployments.preserve_staleness_from(name, RecordLoss::Reset, registry);
            deployments.rows.backfills.forget_pipeline(name);
        }

        deployments.change(name, |pipeline, _| {
            pipeline.switch_version(&activation, entry.wall);
            pipeline.forget_old_versions(kept);
            pipeline.install_settings(activation, entry.wall);
            pipeline.measure_definition();
        });
    }
}

impl DeployedPipeline {
    /// Pauses the pipeline in the name of the user `by`, or resumes it if `by` is None.
    pub(super) fn on_pause_request(&mut self, by: Option<String>, now: WallTime) {
        // A user's decision outlasts later releases: they neither end this pause, nor withdraw a
        // resumed pipeline a second time.
        self.rollout.is_paused_by_withdrawal = false;
        if by.is_none() && self.rollout.is_withdrawn() {
            self.rollout.membership = Membership::Independent;
            self.trust_current_version();
        }
        match by {
            Some(by) => self.pause(&by),
            None => self.resume(now),
        }
    }

    fn withdraw(&mut self, cause: &str) {
        self.rollout.membership = Membership::Withdrawn;
        if self.paused_by.is_none() {
            self.rollout.is_paused_by_withdrawal = true;
            self.pause(cause);
        }
    }

    /// Sets a membership other than `Withdrawn`, and ends the pause of a withdrawal.
    fn reinstate(&mut self, membership: Membership, now: WallTime) {
        self.rollout.membership = membership;
        self.trust_current_version();
        if self.rollout.is_paused_by_withdrawal {
            self.rollout.is_paused_by_withdrawal = false;
            self.resume(now);
        }
    }

    pub(super) fn pause(&mut self, by: &str) {
        self.paused_by = Some(by.to_owned());
    }

    fn resume(&mut self, now: WallTime) {
        if self.paused_by.take().is_some() {
            self.resumed_at = now;
        }
    }

    /// Makes a copy of the pipeline look as it would after a deploy, for a dry run.
    pub fn preview(&mut self, version: &PipelineVersion, activation: &Activation, now: WallTime) {
        self.current = self.add_version(version, now);
        self.description.clone_from(&activation.description);
        self.settings.clone_from(&activation.settings);
        self.next_time = activation.next_time;
    }

    /// Returns the number of the new version.
    fn add_version(&mut self, version: &PipelineVersion, now: WallTime) -> u32 {
        let number = self.next_version();
        let version = PipelineVersion {
            number,
            created: now,
            ..version.clone()
        };
        self.versions.insert(number, Arc::new(version));
        number
    }

    fn switch_version(&mut self, activation: &Activation, now: WallTime) {
        self.current = match &activation.version {
            NewVersion::RolledBack { number } => *number,
            NewVersion::Deployed(version) => self.add_version(version, now),
        };
        if let Some(old) = activation.replaces {
            self.rollout.record_switch(old, self.current);
        }
    }

    /// Keeps `kept` versions. The current one and the target of a rollback stay, however old they are.
    fn forget_old_versions(&mut self, kept: usize) {
        let previous = self.rollout.previous();
        let excess = self.versions.len().saturating_sub(kept);
        let oldest: Vec<u32> = self
            .versions
            .keys()
            .copied()
            .filter(|number| *number != self.current && Some(*number) != previous)
            .take(excess)
            .collect();
        for number in oldest {
            self.versions.remove(&number);
            self.rollout.earlier.retain(|other| *other != number);
        }
    }

    /// Adapts the triggers and the partitions of a pipeline to the settings of its new version.
    fn install_settings(&mut self, activation: Activation, now: WallTime) {
        let settings = activation.settings;
        // With an unchanged schedule, keep the position, so that a deploy skips no time that is due.
        if !has_same_times(&self.settings, &settings) || !self.has_periods_of(&settings) {
            self.next_time = activation.next_time;
            self.handled_until = now;
        }
        let previous = self.settings.clone();
        self.adopt_settings(settings, activation.objects, now);

        if let Some(partitioning) = &self.settings.partition {
            // Due times of partitions are derived, so there is no position in the schedule to keep.
            self.next_time = None;
            let upcoming = activation.first_expected.unwrap_or(partitioning.first);
            let deploy = Moment {
                stamp: self.changed,
                time: now,
            };
            self.expectations
                .adopt(&previous, &self.settings, upcoming, deploy);
            self.observations.restrict_to(partitioning);
        }

        self.description = activation.description;
        self.children = activation.children;
    }
}

/// Whether two versions have the same scheduled times.
fn has_same_times(a: &PipelineSettings, b: &PipelineSettings) -> bool {
    fn times(settings: &PipelineSettings) -> Option<(&String, Option<&String>)> {
        let schedule = settings.triggers.schedule.as_ref()?;
        let default_zone = settings
            .partition
            .as_ref()
            .map(|partition| &partition.time_zone);
        Some((&schedule.cron, schedule.time_zone.as_ref().or(default_zone)))
    }
    times(a) == times(b)
}
