//! Commands for deployed pipelines: versions, pauses, scheduled times and backfills.
//!
//! The leader evaluates cron expressions outside `apply`, and proposes the times that have passed
//! as a *tick*. Each command says which state it was computed from where that matters, so that an
//! outdated one can be recognised.

use std::sync::Arc;

use dagmar_common::graph::PipelineSettings;
use dagmar_common::ids::{Digest, RunNo};
use dagmar_common::namespace::Namespace;
use dagmar_common::record::RunStatus;
use dagmar_common::time::WallTime;

use crate::deployment::{
    Activation, Backfill, BackfillPlan, BackfillState, DeployedPipeline, Deployments, NewVersion,
    ObjectBatch, PipelineChange, PipelineRefusal, PipelineVersion, ScheduleTick, TriggerEvent,
};
use crate::effect::{Refusal, Reply};
use crate::rules::EntryContext;
use crate::state::State;
use crate::state::run::StopReason;

impl State {
    pub(super) fn on_pipeline_change(
        &mut self,
        entry: EntryContext,
        namespace: &Namespace,
        name: &Arc<str>,
        change: PipelineChange,
    ) -> Reply {
        let request = change.request();
        let apply = |state: &mut State| {
            if !state.has_room_for_change(namespace, name, &change) {
                return Reply::Refused(state.too_many_due_runs(namespace).into());
            }
            let reply = state.change_pipeline(entry, namespace, name, change);
            reply.unwrap_or_else(|refusal| Reply::Refused(Refusal::Pipeline(refusal)))
        };

        match request {
            Some(request) => self.deduplicated(
                entry,
                namespace,
                request,
                Digest::of(name.as_bytes()),
                apply,
            ),
            None => apply(self),
        }
    }

    /// False if a user's change would exceed the limit on due runs.
    fn has_room_for_change(
        &self,
        namespace: &Namespace,
        name: &str,
        change: &PipelineChange,
    ) -> bool {
        let deployments = &self.deployments[namespace];
        match change {
            PipelineChange::Activate(activation) => {
                let upstream = &activation.settings.triggers.success;
                deployments.has_room_for_triggers(name, upstream, &self.ruleset)
            }
            PipelineChange::CreateBackfill { .. } => deployments.has_room_for(1, &self.ruleset),
            _ => true,
        }
    }

    fn change_pipeline(
        &mut self,
        entry: EntryContext,
        namespace: &Namespace,
        name: &Arc<str>,
        change: PipelineChange,
    ) -> Result<Reply, PipelineRefusal> {
        match change {
            PipelineChange::Activate(activation) => {
                self.activate(entry, namespace, name, activation)
            }
            PipelineChange::CreateBackfill { plan, .. } => {
                self.create_backfill(entry, namespace, name, plan)
            }
            PipelineChange::UpdateBackfill { id, state } => {
                self.update_backfill(namespace, name, id, state)
            }
            PipelineChange::Tick(tick) => Ok(self.on_tick(entry, namespace, name, tick)),
            PipelineChange::Objects(batch) => Ok(self.on_object_batch(namespace, name, batch)),
            PipelineChange::Remove => self.remove_pipeline(namespace, name),
            PipelineChange::Pause { by } => self.update_pipeline(namespace, name, |pipeline, _| {
                if by.is_none() && pipeline.paused_by.is_some() {
                    pipeline.resumed_at = entry.wall;
                }
                pipeline.paused_by = by;
            }),
            PipelineChange::Assign { success, partition } => {
                self.update_pipeline(namespace, name, |pipeline, last_ticket| {
                    pipeline.assign_success(success, partition, last_ticket);
                })
            }
            PipelineChange::Abandon { ticket } => {
                self.update_pipeline(namespace, name, |pipeline, _| {
                    pipeline.drop_due(Some(RunStatus::Failed), |due| due.ticket == ticket);
                })
            }
        }
    }

    /// Applies a change that is refused only if the pipeline does not exist.
    fn update_pipeline(
        &mut self,
        namespace: &Namespace,
        name: &str,
        update: impl FnOnce(&mut DeployedPipeline, &mut u64),
    ) -> Result<Reply, PipelineRefusal> {
        self.deployments[namespace]
            .change(name, update)
            .ok_or(PipelineRefusal::NotFound)?;
        Ok(Reply::Done)
    }

    fn on_object_batch(&mut self, namespace: &Namespace, name: &str, batch: ObjectBatch) -> Reply {
        let room = self.deployments[namespace].trigger_room(name, &self.ruleset);
        let is_applied = self.deployments[namespace].change(name, |pipeline, last_ticket| {
            pipeline.on_objects(batch, last_ticket, room)
        });
        if is_applied == Some(true) {
            Reply::Done
        } else {
            Reply::Dropped
        }
    }

    fn remove_pipeline(
        &mut self,
        namespace: &Namespace,
        name: &str,
    ) -> Result<Reply, PipelineRefusal> {
        let pipeline = self.deployments[namespace]
            .remove(name)
            .ok_or(PipelineRefusal::NotFound)?;
        for run in pipeline.queued.keys() {
            self.cancel_unless_stopping(*run, "pipeline removed");
        }
        Ok(Reply::Done)
    }

    fn activate(
        &mut self,
        entry: EntryContext,
        namespace: &Namespace,
        name: &Arc<str>,
        activation: Activation,
    ) -> Result<Reply, PipelineRefusal> {
        self.deployments[namespace].check_activation(name, &activation)?;
        let new = || {
            Arc::new(DeployedPipeline {
                created: entry.wall,
                ..Default::default()
            })
        };

        self.deployments[namespace]
            .rows
            .pipelines
            .entry(name.clone())
            .or_insert_with(new);
        let kept = self.ruleset.pipeline_history as usize;
        let number = self.deployments[namespace].change(name, |pipeline, _| {
            apply_activation(pipeline, activation, entry.wall, kept);
            pipeline.current
        });
        Ok(Reply::Created(number.unwrap_or_default().into()))
    }

    fn on_tick(
        &mut self,
        entry: EntryContext,
        namespace: &Namespace,
        name: &str,
        mut tick: ScheduleTick,
    ) -> Reply {
        // Compare-and-swap: a repeated tick, or one from before a deploy, must not start runs.
        let seen = Some((tick.version, tick.previous_next_time));
        if self.deployments[namespace]
            .get(name)
            .map(|pipeline| (pipeline.current, pipeline.next_time))
            != seen
        {
            return Reply::Dropped;
        }

        let room = self.deployments[namespace].trigger_room(name, &self.ruleset);
        // Only `room` more runs may become due. The schedule stops at the first time that does not
        // fit, so that a later tick continues from there.
        if let Some((first_waiting, _)) = tick.times.get(room) {
            tick.next_time = Some(*first_waiting);
            tick.times.truncate(room);
        }

        self.alert_tick(entry, namespace, name, &tick);
        self.deployments[namespace].change(name, |pipeline, last_ticket| {
            for (time, partition) in tick.times {
                pipeline.on_event(TriggerEvent::Time(time), partition, last_ticket);
            }
            pipeline.next_time = tick.next_time;
            pipeline.handled_until = tick.until;
        });
        Reply::Done
    }

    fn create_backfill(
        &mut self,
        entry: EntryContext,
        namespace: &Namespace,
        name: &str,
        plan: BackfillPlan,
    ) -> Result<Reply, PipelineRefusal> {
        let pipeline = self.deployments[namespace]
            .get(name)
            .ok_or(PipelineRefusal::NotFound)?;
        let period = pipeline
            .versions
            .get(&plan.version)
            .and_then(|version| version.period);
        // The plan holds partition numbers, which mean other times under another period.
        if period.is_none() || period != pipeline.settings.period() {
            return Err(PipelineRefusal::ConcurrentChange);
        }

        self.deployments[namespace].rows.last_backfill += 1;
        let id = self.deployments[namespace].rows.last_backfill;
        self.deployments[namespace].change(name, |pipeline, _| {
            pipeline
                .backfills
                .insert(id, Backfill::new(id, plan, entry.wall));
        });
        Ok(Reply::Created(id))
    }

    fn update_backfill(
        &mut self,
        namespace: &Namespace,
        name: &str,
        id: u64,
        state: BackfillState,
    ) -> Result<Reply, PipelineRefusal> {
        let backfill = self.deployments[namespace]
            .get(name)
            .and_then(|pipeline| pipeline.backfills.get(&id));
        let old = backfill.ok_or(PipelineRefusal::NoSuchBackfill(id))?.state;
        if old.has_ended() && old != state {
            return Err(PipelineRefusal::BackfillEnded(id));
        }

        let stopped = self.deployments[namespace].change(name, |pipeline, _| {
            pipeline
                .backfills
                .entry(id)
                .and_modify(|backfill| backfill.state = state);
            if !state.has_ended() {
                return Vec::new();
            }
            pipeline.skip_due(|due| due.backfill == Some(id));
            pipeline.active_runs_of_backfill(id).collect()
        });
        for run in stopped.unwrap_or_default() {
            self.cancel_unless_stopping(run, &format!("backfill {id} cancelled"));
        }
        Ok(Reply::Done)
    }

    /// Cancels a run on behalf of the state machine, unless it is stopping already.
    pub(crate) fn cancel_unless_stopping(&mut self, run: RunNo, reason: &str) {
        let Some(slot) = self.runs.slot(run) else {
            return;
        };
        let row = self.runs.get(slot);
        if row.is_live() && row.stop.is_none() {
            self.stop(
                slot,
                StopReason::Cancelled {
                    reason: reason.into(),
                },
            );
        }
    }
}

impl Deployments {
    /// Checks whether a version can become current.
    pub fn check_activation(&self, name: &str, new: &Activation) -> Result<(), PipelineRefusal> {
        let old = self.get(name);
        let settings = &new.settings;
        if old.map(|pipeline| pipeline.current) != new.replaces {
            return Err(PipelineRefusal::ConcurrentChange);
        }

        if let NewVersion::RolledBack(number) = new.version
            && old.is_none_or(|pipeline| !pipeline.versions.contains_key(&number))
        {
            return Err(PipelineRefusal::NoSuchVersion(number));
        }

        if let Some(cycle) = self.find_cycle(name, &settings.triggers.success, &new.children) {
            return Err(PipelineRefusal::Cycle(cycle));
        }
        if old.is_some_and(|old| old.settings.period() != settings.period() && old.is_busy()) {
            return Err(PipelineRefusal::PeriodInUse);
        }

        let has_other_period = |other: &str| {
            let period = self.get(other).and_then(|other| other.settings.period());
            period.zip(settings.period()).is_some_and(|(a, b)| a != b)
        };
        for upstream in &settings.triggers.success {
            if has_other_period(upstream) {
                return Err(PipelineRefusal::PeriodMismatch {
                    upstream: upstream.clone(),
                    downstream: name.to_owned(),
                });
            }
        }
        for downstream in self.downstream(name) {
            if has_other_period(downstream) {
                return Err(PipelineRefusal::PeriodMismatch {
                    upstream: name.to_owned(),
                    downstream: downstream.to_string(),
                });
            }
        }
        Ok(())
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

/// Makes a version the current one. The pipeline keeps its latest `kept` versions.
fn apply_activation(
    pipeline: &mut DeployedPipeline,
    activation: Activation,
    now: WallTime,
    kept: usize,
) {
    let settings = activation.settings;
    pipeline.current = match activation.version {
        NewVersion::RolledBack(number) => number,
        NewVersion::Deployed(version) => {
            let version = PipelineVersion {
                created: now,
                period: settings.period(),
                ..version
            };
            add_version(pipeline, version, kept)
        }
    };

    // With an unchanged schedule, keep the position, so that a deploy skips no time that is due.
    if !has_same_times(&pipeline.settings, &settings) {
        pipeline.next_time = activation.next_time;
        pipeline.handled_until = now;
    }
    // Partitions are numbered by their period: day 100 is not hour 100.
    if settings
        .period()
        .is_some_and(|period| Some(period) != pipeline.period)
    {
        pipeline.period = settings.period();
        pipeline.partitions.clear();
    }

    let is_upstream = |name: &String| settings.triggers.success.contains(name);
    pipeline.successes.retain(|name, _| is_upstream(name));
    pipeline
        .unassigned
        .retain(|success| is_upstream(&success.upstream) && settings.partition.is_some());
    pipeline.watch_objects(&settings, activation.objects, now);

    pipeline.description = activation.description;
    pipeline.children = activation.children;
    pipeline.settings = settings;
    pipeline.skip_removed_partitions();
}

/// Stores a version under the next number, which it returns, and keeps the latest `kept` ones.
fn add_version(pipeline: &mut DeployedPipeline, mut version: PipelineVersion, kept: usize) -> u32 {
    let last = pipeline.versions.keys().next_back();
    let number = last.map_or(1, |last| last + 1);
    version.number = number;
    pipeline.versions.insert(number, version);
    while pipeline.versions.len() > kept {
        pipeline.versions.pop_first();
    }
    number
}
