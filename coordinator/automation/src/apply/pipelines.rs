//! Commands for deployed pipelines: pauses, scheduled times and objects.
//!
//! The leader evaluates cron expressions outside `apply`, and proposes the times that have passed
//! as a `ScheduleTick`. Each command says which state it was computed from where that matters, so
//! that an outdated one can be recognised.

use std::sync::Arc;

use dagmar_state_types::effect::EntryContext;
use dagmar_state_types::reply::{PipelineRefusal, Refusal, Reply};
use dagmar_types::namespace::Namespace;

use super::AutomationTurn;
use crate::deployment::{ObjectBatch, PipelineChange, RecordLoss, ScheduleTick};

impl AutomationTurn<'_> {
    pub(super) fn on_pipeline_change(
        &mut self,
        entry: EntryContext,
        namespace: &Namespace,
        name: &Arc<str>,
        change: PipelineChange,
    ) -> Result<Reply, Refusal> {
        match change {
            PipelineChange::Activate(activation) => {
                self.activate(entry, namespace, name, activation)
            }
            PipelineChange::Tick(tick) => Ok(self.on_tick(entry, namespace, name, tick)),
            PipelineChange::Objects(batch) => self.on_object_batch(entry, namespace, name, batch),
            PipelineChange::Observe(observation) => {
                Ok(self.on_observation(entry, namespace, name, observation))
            }
            PipelineChange::AdoptVersion { version, by } => {
                Ok(self.adopt_version(namespace, name, version, &by)?)
            }
            PipelineChange::Adopt(change) => self.on_adoption(entry, namespace, name, change),
            PipelineChange::RemoveRuns(builds) => {
                self.deployments[namespace]
                    .change(name, |pipeline, _| pipeline.mark_removed(&builds));
                Ok(Reply::Done)
            }
            PipelineChange::Remove => self.remove_pipeline(namespace, name),
            PipelineChange::Pause { by } => {
                if by.is_none()
                    && let Some(pipeline) = self.deployments[namespace].get(name)
                {
                    pipeline
                        .check_may_resume(name)
                        .map_err(PipelineRefusal::RolledBack)?;
                }
                self.deployments[namespace]
                    .change(name, |pipeline, _| {
                        pipeline.on_pause_request(by, entry.wall)
                    })
                    .ok_or(PipelineRefusal::NotFound)?;
                Ok(Reply::Done)
            }
            PipelineChange::PlanInputs { run, plan } => {
                Ok(self.on_input_plan(namespace, name, run, plan))
            }
        }
    }

    fn on_object_batch(
        &mut self,
        entry: EntryContext,
        namespace: &Namespace,
        name: &str,
        batch: ObjectBatch,
    ) -> Result<Reply, Refusal> {
        let added_rows = self.deployments[namespace]
            .get(name)
            .map_or(0, |pipeline| pipeline.rows_added_by(&batch));
        // The objects stay unknown, so the leader reports them again after each poll.
        self.check_room_for_rows(namespace, added_rows)?;

        let room = self.deployments[namespace].trigger_room(name, &self.runs.ruleset);
        let is_applied = self.deployments[namespace].change(name, |pipeline, last_ticket| {
            pipeline.on_objects(batch, last_ticket, room, entry.wall)
        });
        if is_applied == Some(true) {
            Ok(Reply::Done)
        } else {
            Ok(Reply::Dropped)
        }
    }

    fn remove_pipeline(&mut self, namespace: &Namespace, name: &str) -> Result<Reply, Refusal> {
        let registry = &mut self.results[namespace];
        self.deployments[namespace].preserve_staleness_from(name, RecordLoss::Removal, registry);
        self.deployments[namespace]
            .rows
            .backfills
            .forget_pipeline(name);
        let pipeline = self.deployments[namespace]
            .remove(name)
            .ok_or(PipelineRefusal::NotFound)?;
        for run in pipeline.queued.keys() {
            self.cancel_unless_stopping(*run, "pipeline removed");
        }
        Ok(Reply::Done)
    }

    fn on_tick(
        &mut self,
        entry: EntryContext,
        namespace: &Namespace,
        name: &str,
        mut tick: ScheduleTick,
    ) -> Reply {
        // Compare-and-swap: a repeated tick, or one from before a deploy, must not start runs.
        let is_current = self.deployments[namespace]
            .get(name)
            .is_some_and(|pipeline| {
                pipeline.current == tick.version && pipeline.next_time == tick.previous_next_time
            });
        if !is_current {
            return Reply::Dropped;
        }

        let room = self.deployments[namespace].trigger_room(name, &self.runs.ruleset);
        // Only `room` more runs may become due. The schedule stops at the first time that does not
        // fit, so that a later tick continues from there.
        if let Some(first_waiting) = tick.times.get(room) {
            tick.next_time = Some(*first_waiting);
            tick.times.truncate(room);
        }

        self.alert_tick(entry, namespace, name, &tick);
        self.deployments[namespace].change(name, |pipeline, last_ticket| {
            pipeline.on_tick(tick, last_ticket);
        });
        Reply::Done
    }
}
