//! The runs of deployed pipelines: their tickets, their admission, and what their end triggers.
//!
//! A trigger creates a *due run*, numbered by a *ticket*. The leader submits a run that quotes the
//! ticket, and creating the run consumes it, so a repeated submission cannot start a second run. A
//! run is *admitted*, and starts to work, once its pipeline and its namespace's quota have room.

use std::sync::Arc;

use dagmar_common::context::{RunContext, RunDeployment, TriggerKind};
use dagmar_common::ids::{ClusterId, RunNo};
use dagmar_common::namespace::Namespace;
use dagmar_common::partition::PartitionNo;
use dagmar_common::record::RunStatus;
use dagmar_common::time::WallTime;

use crate::command::SubmitRun;
use crate::deployment::{
    AdmittedRun, DeployedPipeline, PipelineRefusal, PipelineRun, TriggerEvent, UnassignedSuccess,
};
use crate::effect::{ApplyOutput, Effect, Refusal, RunEvent};
use crate::rules::EntryContext;
use crate::state::run::RunRow;
use crate::state::run_quota::RunQuotaStatus;
use crate::state::timer::TimerEvent;
use crate::state::{RunLocation, State};

/// Whether a new run fits within the `max_runs` of its deployed pipeline, or has to wait.
enum Admission {
    Active,
    Queued,
}

impl State {
    /// Refuses a submission with a ticket unless that due run may start now. If it turns out to
    /// have run already, the due run is also dropped, so that the leader does not submit it again.
    pub(super) fn check_ticket(
        &mut self,
        namespace: &Namespace,
        submit: &SubmitRun,
        context: &RunContext,
    ) -> Result<(), Refusal> {
        let Some(deployment) = &context.deployment else {
            return Ok(());
        };
        let Some(ticket) = deployment.ticket else {
            return Ok(());
        };

        let pipeline = self.deployments[namespace].get(&deployment.pipeline);
        let is_due = pipeline.is_some_and(|pipeline| {
            pipeline.current == deployment.version
                && pipeline.startable().any(|due| due.ticket == ticket)
        });
        if !is_due {
            return Err(Refusal::Pipeline(PipelineRefusal::NotDue));
        }
        let was_dropped = self.drop_if_fulfilled(namespace, submit, context, ticket);
        if was_dropped {
            return Err(Refusal::Pipeline(PipelineRefusal::NotDue));
        }
        Ok(())
    }

    /// Refuses a new run whose idempotency key has started another one.
    pub(super) fn check_idempotency_key(
        &self,
        namespace: &Namespace,
        context: &RunContext,
    ) -> Result<(), Refusal> {
        let earlier = context.deployment.as_ref().and_then(|deployment| {
            let key = deployment.idempotency_key.as_ref()?;
            self.deployments[namespace]
                .get(&deployment.pipeline)?
                .run_with_key(key)
        });
        match earlier {
            Some(run) => Err(Refusal::RunIdTaken { run: run.clone() }),
            None => Ok(()),
        }
    }

    /// Drops a due run that has run already, and returns whether it did so. The id of the run is
    /// derived from its scheduled time or partition, so such a repetition finds its id taken.
    fn drop_if_fulfilled(
        &mut self,
        namespace: &Namespace,
        submit: &SubmitRun,
        context: &RunContext,
        ticket: u64,
    ) -> bool {
        let Some(deployment) = &context.deployment else {
            return false;
        };
        let Some((status, submitted)) = self.earlier_run_with_id(namespace, submit) else {
            return false;
        };

        // Only a restore from a backup sets the id of the cluster.
        let is_restored = self.cluster != ClusterId::default();
        let dropped = self.deployments[namespace].change(&deployment.pipeline, |pipeline, _| {
            let partition = context
                .partition
                .as_ref()
                .map(|partition| PartitionNo(partition.number));
            match partition {
                // A clock that was ahead has started this scheduled time already.
                None if deployment.trigger() == TriggerKind::Schedule => {}
                // The partition ran after the backup was taken, so only the history knows of the
                // run. The history lookup does not tell which version it used.
                Some(number)
                    if is_restored
                        && status != RunStatus::Running
                        && submitted >= pipeline.created
                        && pipeline.latest_run(number).is_none() =>
                {
                    let run = PipelineRun {
                        id: submit.run.clone(),
                        status,
                        version: 0,
                        submitted,
                        is_early: false,
                    };
                    pipeline.partitions.entry(number).or_default().latest = Some(run);
                }
                _ => return false,
            }
            pipeline.drop_due(Some(status), |due| due.ticket == ticket);
            true
        });
        dropped.unwrap_or(false)
    }

    /// The status and the submission time of the run that has the id which `submit` asks for.
    fn earlier_run_with_id(
        &self,
        namespace: &Namespace,
        submit: &SubmitRun,
    ) -> Option<(RunStatus, WallTime)> {
        match self.runs.by_id[namespace].get(&submit.run) {
            None => submit.history.run,
            Some(RunLocation::Live(slot)) => {
                Some((RunStatus::Running, self.runs.get(*slot).submitted))
            }
            Some(RunLocation::Archived(row)) => {
                let summary = self.runs.archived[namespace].summary(*row);
                Some((summary.status, summary.submitted))
            }
        }
    }

    /// Lets a new run start, or queues it behind the other runs of its deployed pipeline.
    pub(super) fn admit_or_queue(&mut self, slot: u32, entry: EntryContext) {
        let run = self.runs.get(slot);
        let Some(deployment) = &run.context.fields.deployment else {
            return self.admit_within_quota(slot, entry);
        };

        let kept_keys = self.ruleset.idempotency_keys as usize;
        let admission =
            self.deployments[&run.namespace].change(&deployment.pipeline, |pipeline, _| {
                if let Some(key) = &deployment.idempotency_key
                    && run.generation == 0
                {
                    pipeline.remember_key(key, run.id.clone(), kept_keys);
                }
                add_to_pipeline(pipeline, run, deployment, entry.wall)
            });
        match admission {
            Some(Admission::Queued) => self.runs.get_mut(slot).awaits_admission = true,
            // A pipeline that has been removed holds no run back.
            Some(Admission::Active) | None => self.admit_within_quota(slot, entry),
        }
    }

    /// Lets a run work on its agenda. Its time limit counts from here.
    pub(super) fn admit(&mut self, slot: u32, entry: EntryContext) {
        let run = self.runs.get_mut(slot);
        run.awaits_admission = false;
        if let Some(limit) = run.graph.graph.time_limit
            && run.is_live()
        {
            let event = TimerEvent::RunTimeLimit { run: run.number };
            run.time_limit_timer = self.timers.set(entry.now + limit, event);
        }
        self.enqueue_run(slot);
    }

    /// Admits runs and advances backfills in the pipelines that have changed.
    pub(super) fn settle_pipelines(&mut self, entry: EntryContext) {
        let kept = self.ruleset.pipeline_history as usize;
        let unsettled = self.deployments.iter().flat_map(|(namespace, all)| {
            all.rows
                .unsettled
                .iter()
                .map(|name| (namespace.clone(), name.clone()))
        });
        for (namespace, name) in Vec::from_iter(unsettled) {
            let room = self.deployments[&namespace].shared_room(&self.ruleset);
            let admitted = self.deployments[&namespace].change(&name, |pipeline, last_ticket| {
                pipeline.advance_backfills(last_ticket, room);
                pipeline.forget_old_backfills(kept);
                pipeline.admit_queued()
            });
            for run in admitted.unwrap_or_default() {
                if let Some(slot) = self.runs.slot(run) {
                    self.admit_within_quota(slot, entry);
                }
            }

            let blocking = self.deployments[&namespace]
                .get(&name)
                .map(|pipeline| self.runs_blocking_children(pipeline));
            self.admit_counted(blocking.unwrap_or_default(), entry);
        }

        for all in self.deployments.values_mut() {
            all.rows.unsettled.clear();
        }
    }

    /// Handles the runs that have ended in this entry.
    pub(super) fn after_runs_ended(&mut self, entry: EntryContext, out: &mut ApplyOutput) {
        let ended = out.effects.iter().filter_map(|effect| match effect {
            Effect::Event(RunEvent::RunEnded { run, .. }) => Some(*run),
            _ => None,
        });
        for run in ended.collect::<Vec<RunNo>>() {
            if let Some(slot) = self.runs.slot(run) {
                self.runs.set_quota_status(slot, RunQuotaStatus::Uncounted);
                self.release_from_pipeline(slot);
                self.report_to_parent(slot, entry, out);
                self.owe_deliveries(entry, slot);
            }
        }
        self.cancel_orphans(out);
    }

    /// Records the result of a run in its deployed pipeline, and triggers downstream pipelines.
    pub(super) fn release_from_pipeline(&mut self, slot: u32) {
        let run = self.runs.get(slot);
        let context = &run.context.fields;
        let Some(name) = context
            .deployment
            .as_ref()
            .map(|deployment| &deployment.pipeline)
        else {
            return;
        };

        let released = self.deployments[&run.namespace].change(name, |pipeline, _| {
            let admitted = pipeline.release(run.number, run.status)?;
            pipeline.record(&admitted, pipeline_run(run));
            if let Some(ended) = run.ended
                && !admitted.is_mocked
            {
                pipeline.results.record(run.status, run.submitted, ended);
            }
            // A downstream partition is triggered only once. If the schedule will run this
            // partition again, with all of its data, that later run has to be the trigger.
            let completed_partition = admitted
                .partition
                .filter(|partition| !pipeline.will_schedule(*partition));
            Some((admitted, completed_partition))
        });
        if let Some((admitted, completed_partition)) = released.flatten()
            && run.status == RunStatus::Succeeded
            && !admitted.is_mocked
        {
            self.trigger_downstream(slot, completed_partition);
        }
    }

    /// Reports the success of a run to the pipelines that list its pipeline under `on.success`.
    fn trigger_downstream(&mut self, slot: u32, completed_partition: Option<PartitionNo>) {
        let run = self.runs.get(slot);
        let context = &run.context.fields;
        let Some(deployment) = &context.deployment else {
            return;
        };
        let name = &deployment.pipeline;

        // A retry counts for the same time as the first generation of its run.
        let first_start = if run.generation > 0 {
            context.first_submit_time
        } else {
            None
        };
        let time = context
            .scheduled_time
            .or(first_start)
            .unwrap_or(run.submitted);
        let downstream: Vec<Arc<str>> = self.deployments[&run.namespace]
            .downstream(name)
            .cloned()
            .collect();
        for downstream in downstream {
            self.deployments[&run.namespace].change(&downstream, |pipeline, last_ticket| {
                let upstream = name.clone();
                let run = run.id.clone();
                // The upstream run has no partition, so the leader must first work out which
                // downstream partition `time` belongs to.
                if pipeline.settings.partition.is_some() && context.partition.is_none() {
                    *last_ticket += 1;
                    let id = *last_ticket;
                    pipeline.unassigned.push(UnassignedSuccess {
                        id,
                        upstream,
                        run,
                        time,
                    });
                } else {
                    let event = TriggerEvent::Success { upstream, run };
                    pipeline.on_event(event, completed_partition, last_ticket);
                }
            });
        }
    }
}

/// Records a new run in its pipeline, and consumes its ticket if it has one.
fn add_to_pipeline(
    pipeline: &mut DeployedPipeline,
    run: &RunRow,
    deployment: &RunDeployment,
    now: WallTime,
) -> Admission {
    let context = &run.context.fields;
    let due = deployment
        .ticket
        .and_then(|ticket| pipeline.take_due(ticket));

    // A retry may use an old version with another period, such as days instead of hours. Its
    // partition number would now mean another time, so the run counts for no partition.
    let version = pipeline.versions.get(&deployment.version);
    let is_same_period = version.is_none_or(|version| version.period == pipeline.settings.period());
    let partition = if is_same_period {
        context.partition.as_ref()
    } else {
        None
    };
    let admitted = AdmittedRun {
        id: run.id.clone(),
        partition: partition.map(|partition| PartitionNo(partition.number)),
        backfill: due.as_ref().and_then(|due| due.backfill),
        is_mocked: context.is_mocked(),
        sees_whole_partition: partition.is_some_and(|partition| partition.end_time <= Some(now)),
    };
    pipeline.record(&admitted, pipeline_run(run));

    // `check_ticket` has made sure that a due run may start. Any other run queues, and
    // `settle_pipelines` admits it when there is room.
    if due.is_some() {
        pipeline.active.insert(run.number, admitted);
        Admission::Active
    } else {
        pipeline.queued.insert(run.number, admitted);
        Admission::Queued
    }
}

fn pipeline_run(run: &RunRow) -> PipelineRun {
    let RunContext {
        deployment,
        partition,
        ..
    } = &*run.context.fields;
    let is_triggered = deployment
        .as_ref()
        .is_some_and(|deployment| deployment.ticket.is_some() && deployment.backfill.is_none());
    let is_before_partition_end = partition
        .as_ref()
        .is_some_and(|partition| partition.end_time > Some(run.submitted));
    PipelineRun {
        id: run.id.clone(),
        status: run.status,
        version: deployment
            .as_ref()
            .map_or(0, |deployment| deployment.version),
        submitted: run.submitted,
        is_early: is_before_partition_end && !is_triggered,
    }
}
