//! The runs of deployed pipelines: whether they may be created, their admission, and their end.
//!
//! A run that the leader starts proves that it is still called for. Without a partition it names a
//! due run, which is removed when the run is created. With a partition it brings an `InputPlan`,
//! which says what the leader had seen. Either way, a repeated submission cannot start a second
//! run. The scheduler holds a new run until its pipeline has room, and then queues it for the
//! quota.

use std::sync::Arc;

use dagmar_run_log::RunStatus;
use dagmar_scheduler::Submission;
use dagmar_scheduler::command::SubmitRun;
use dagmar_scheduler::control::RunCommand;
use dagmar_scheduler::query::RunView;
use dagmar_state_types::effect::EntryContext;
use dagmar_state_types::reply::{PipelineRefusal, Refusal};
use dagmar_types::context::{Partition, RunContext, RunDeployment, TriggerKind};
use dagmar_types::ids::{RunId, RunNo};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::WallTime;

use super::AutomationTurn;
use crate::deployment::{AdmittedRun, DeployedPipeline, InputPlan, PipelineRun};

/// Whether a new run fits within the `max_runs` of its deployed pipeline, or has to wait.
enum Admission {
    Active,
    Queued,
}

impl AutomationTurn<'_> {
    /// Refuses a submission that is a duplicate, or that is no longer called for.
    pub fn check_is_due(&mut self, submission: &Submission, now: WallTime) -> Result<(), Refusal> {
        let namespace = &submission.namespace;
        let context = submission.context();
        // A retry continues the run that holds the key, so it is no duplicate.
        if submission.generation == 0 {
            self.check_idempotency_key(namespace, context)?;
        }
        self.check_ticket(namespace, &submission.submit, context)?;
        self.check_plan(namespace, context, now)?;
        let retried = (submission.generation > 0).then_some(&submission.submit.run);
        self.check_version(namespace, context, retried)?;

        if let Some(run) = retried
            && let Some(pipeline) = self.deployments[namespace].get(context.pipeline())
        {
            pipeline
                .check_not_replaced(run, context)
                .map_err(PipelineRefusal::Replaced)?;
        }
        Ok(())
    }

    /// Refuses to retry a step of a live run whose version was rolled back.
    pub fn check_step_retry(&self, namespace: &Namespace, run: &RunId) -> Result<(), Refusal> {
        match self.runs.runs_in(namespace).find_run(run) {
            Some(live) => self.check_version(namespace, live.context(), Some(run)),
            None => Ok(()),
        }
    }

    fn check_version(
        &self,
        namespace: &Namespace,
        context: &RunContext,
        retried: Option<&RunId>,
    ) -> Result<(), Refusal> {
        if let Some(deployment) = &context.deployment
            && let Some(pipeline) = self.deployments[namespace].get(&deployment.pipeline)
        {
            pipeline
                .check_may_run(&deployment.pipeline, &context.executed_versions(), retried)
                .map_err(PipelineRefusal::RolledBack)?;
        }
        Ok(())
    }

    /// Refuses a submission for a due run unless that one may start now. If it turns out to have
    /// run already, the due run is also dropped, so that the leader does not submit it again.
    fn check_ticket(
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

        // The id of a scheduled run is derived from its time. If it is taken, a clock that was ahead,
        // or the cluster from whose backup this one was restored, has started that time already.
        let runs = self.runs.runs_in(namespace);
        let is_id_taken = runs.find_run(&submit.run).is_some()
            || runs.find_summary(&submit.run).is_some()
            || submit.history.run.is_some();
        if is_id_taken && deployment.trigger() == TriggerKind::Schedule {
            self.deployments[namespace].change(&deployment.pipeline, |pipeline, _| {
                pipeline.remove_due(ticket);
            });
            return Err(Refusal::Pipeline(PipelineRefusal::NotDue));
        }
        Ok(())
    }

    /// Refuses a submission with a plan unless its partition may start at once, and the facts from
    /// which the leader decided so have not changed.
    fn check_plan(
        &self,
        namespace: &Namespace,
        context: &RunContext,
        now: WallTime,
    ) -> Result<(), Refusal> {
        let Some(deployment) = &context.deployment else {
            return Ok(());
        };
        let Some(plan) = deployment.plan.as_ref().map(InputPlan::from_message) else {
            return Ok(());
        };
        let not_due = || Refusal::Pipeline(PipelineRefusal::NotDue);
        let name = &deployment.pipeline;
        let deployments = &self.deployments[namespace];
        let pipeline = deployments.get(name).ok_or_else(not_due)?;
        let partition = context.partition.as_ref().ok_or_else(not_due)?;
        let range = partition.range();

        let may_start = pipeline.paused_by.is_none()
            && pipeline.runs_left() > 0
            && !range.ids().any(|id| pipeline.has_live_run(&id))
            && partition.end_time <= Some(now)
            && !context.is_mocked();
        let is_wanted = deployment
            .backfill
            .is_none_or(|backfill| deployments.may_start_for_backfill(backfill, name, &range));
        let is_unchanged = pipeline.current == deployment.version
            && deployments.has_facts_of(pipeline, &range, &plan);
        if may_start && is_wanted && is_unchanged {
            Ok(())
        } else {
            Err(not_due())
        }
    }

    /// Refuses a new run whose idempotency key has started another one.
    fn check_idempotency_key(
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

    /// Passes a new run on to the quota, or holds it behind the other runs of its deployed pipeline.
    pub fn on_created(&mut self, number: RunNo) {
        let run = self.runs.get(number);
        let Some(deployment) = &run.context().deployment else {
            return self.runs.send(number, RunCommand::Enqueue);
        };

        let kept_keys = self.runs.ruleset.idempotency_keys as usize;
        let admission =
            self.deployments[run.namespace()].change(&deployment.pipeline, |pipeline, _| {
                if let Some(key) = &deployment.idempotency_key
                    && run.generation() == 0
                {
                    pipeline.remember_key(key, run.run_id().clone(), kept_keys);
                }
                add_to_pipeline(pipeline, run, deployment)
            });
        match admission {
            Some(Admission::Queued) => {}
            // A pipeline that has been removed holds no run back.
            Some(Admission::Active) | None => self.runs.send(number, RunCommand::Enqueue),
        }
    }

    /// Starts a run for which the quota has room, unless it needs another plan.
    pub(super) fn on_admitted(&mut self, entry: EntryContext, number: RunNo) {
        if !self.start_build(number, entry) {
            return;
        }
        self.forget_marks_of_reused_id(number);
        self.inherit_mark(number);
        self.runs.send(number, RunCommand::Start);
    }

    /// Passes on the held runs for which the pipelines that have changed now have room.
    pub fn enqueue_held_runs(&mut self, entry: EntryContext) {
        let mut unsettled = Vec::new();
        for namespace in self.deployments.take_changed() {
            for name in &self.deployments[&namespace].rows.unsettled {
                unsettled.push((namespace.clone(), name.clone()));
            }
        }

        for (namespace, name) in unsettled {
            let admitted =
                self.deployments[&namespace].change(&name, |pipeline, _| pipeline.admit_queued());
            for run in admitted.unwrap_or_default() {
                self.runs.send(run, RunCommand::Enqueue);
                self.handle_events(entry);
            }

            let blocking = self.deployments[&namespace]
                .get(&name)
                .map(|pipeline| self.runs_blocking_children(&namespace, pipeline));
            for run in blocking.unwrap_or_default() {
                self.runs.send(run, RunCommand::AdmitBeyondQuota);
                self.handle_events(entry);
            }
        }

        // The loop above has written to every namespace that has an unsettled pipeline.
        self.report_footprints();
        for namespace in self.deployments.take_changed() {
            if let Some(all) = self.deployments.get_untracked(&namespace) {
                all.rows.unsettled.clear();
            }
        }
    }

    /// The runs that must start in spite of the quota, to avoid a deadlock. Each counts towards the
    /// pipeline's `max_runs` and waits for the quota, while `max_runs` holds back a child.
    /// The child's parent may be the very run that fills the quota.
    fn runs_blocking_children(
        &self,
        namespace: &Namespace,
        pipeline: &DeployedPipeline,
    ) -> Vec<RunNo> {
        if self.runs.runs_in(namespace).queued_for_quota() == 0 || !self.has_queued_child(pipeline)
        {
            return Vec::new();
        }
        let active = pipeline.active.keys().filter_map(|run| self.runs.run(*run));
        active
            .filter(RunView::waits_for_quota)
            .map(|run| run.number())
            .collect()
    }

    pub(super) fn has_queued_child(&self, pipeline: &DeployedPipeline) -> bool {
        let mut queued = pipeline.queued.keys().filter_map(|run| self.runs.run(*run));
        queued.any(|run| run.parent_step().is_some())
    }

    /// Records the result of a run in its deployed pipeline, and triggers downstream pipelines.
    pub fn release_from_pipeline(&mut self, number: RunNo) {
        let run = self.runs.get(number);
        let Some(deployment) = &run.context().deployment else {
            return;
        };
        let name = &deployment.pipeline;
        let status = run.status();
        let deployments = &mut self.deployments[run.namespace()];
        let released =
            deployments.change(name, |pipeline, _| pipeline.release(run.number(), status));
        // Its pipeline has been removed since, and perhaps deployed anew.
        let Some(admitted) = released.flatten() else {
            return;
        };

        let partitions = admitted.partitions.as_ref();
        let is_build = self.end_build(number, partitions);
        let has_built = is_build && status == RunStatus::Succeeded;
        if let Some((backfill, partitions)) = admitted.backfill.zip(partitions) {
            let run = self.runs.get(number);
            let backfills = &mut self.deployments[run.namespace()].rows.backfills;
            backfills.on_run_ended(backfill, run.context().pipeline(), partitions, has_built);
        }
        if has_built {
            self.trigger_downstream(number);
        }
    }

    /// Reports a successful build to the pipelines without partitions that depend on its pipeline.
    /// Those with partitions need no report, because the leader reads the record of the build.
    pub(super) fn trigger_downstream(&mut self, number: RunNo) {
        let run = self.runs.get(number);
        let name = run.context().pipeline();
        let deployments = &mut self.deployments[run.namespace()];
        let triggered: Vec<Arc<str>> = deployments.triggered_by(name).cloned().collect();
        let partition = run.context().partition.as_ref().map(Partition::range);
        for downstream in triggered {
            deployments.change(&downstream, |pipeline, last_ticket| {
                let id = run.run_id().clone();
                pipeline.on_upstream_success(name, id, partition.clone(), last_ticket);
            });
        }
    }
}

/// Records a new run in its pipeline, and removes its due run if it has one.
fn add_to_pipeline(
    pipeline: &mut DeployedPipeline,
    run: RunView<'_>,
    deployment: &RunDeployment,
) -> Admission {
    let context = run.context();
    if let Some(ticket) = deployment.ticket {
        pipeline.remove_due(ticket);
    }
    if context.reproduction.is_none() {
        pipeline.last_run = Some(PipelineRun {
            id: run.run_id().clone(),
            status: run.status(),
            version: deployment.version,
            submitted: run.submitted_at(),
        });
    }

    // A retry may use an old version with another period, such as days instead of hours. Its
    // partition number would now mean another time, so the run is for no partition.
    let partitions = if pipeline.has_periods_of(&run.graph().settings) {
        context.partition.as_ref().map(Partition::range)
    } else {
        None
    };
    let admitted = AdmittedRun {
        id: run.run_id().clone(),
        partitions,
        backfill: deployment.backfill,
        plan: deployment.plan.as_ref().map(InputPlan::from_message),
    };

    // `check_ticket` and `check_plan` have made sure that the leader's run may start. Any other run
    // queues, and `enqueue_held_runs` passes it on when there is room.
    if context.is_triggered() {
        pipeline.active.insert(run.number(), admitted);
        Admission::Active
    } else {
        pipeline.queued.insert(run.number(), admitted);
        Admission::Queued
    }
}
