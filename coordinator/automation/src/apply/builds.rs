//! Records the inputs of a run of a deployed pipeline when it leaves the queue, and its outcome
//! when it ends.
//!
//! Every such run passes through `start_build`, whoever has started or retried it. There it
//! is decided whether the run counts as a build of its pipeline, and which upstream builds and
//! objects it reads. Both are written into the context of the run, and never change afterwards.

use dagmar_run_log::{RunLogEntry, RunStatus};
use dagmar_scheduler::control::RunCommand;
use dagmar_scheduler::query::RunView;
use dagmar_state_types::effect::EntryContext;
use dagmar_state_types::reply::Reply;
use dagmar_types::context::{Partition, RunBuild, RunDeployment};
use dagmar_types::ids::{Digest, RunId, RunNo};
use dagmar_types::namespace::Namespace;
use dagmar_types::partition::{PartitionId, PartitionRange};
use dagmar_types::time::WallTime;

use super::AutomationTurn;
use crate::deployment::{Build, DeployedPipeline, Deployments, Input, InputPlan};

/// Why the state machine cancels a run that the leader has started from facts that no longer hold.
const SUPERSEDED: &str = "its pipeline or its inputs changed while it was queued";
/// Why a retry has to discard the results that it has kept.
pub const KEPT_STEPS_OUTDATED: &str = "its partition or its inputs changed while it was queued";

/// Why a run does not count as a build.
#[derive(Debug, thiserror::Error)]
enum NotCounted {
    #[error("its pipeline has been removed")]
    PipelineRemoved,
    #[error("its steps are mocked")]
    Mocked,
    #[error("the deployed version does not have its partition")]
    UnknownPartition,
    #[error("it started before the end of its period")]
    Early,
    #[error("its parameters differ from the deployed ones")]
    OtherParameters,
    #[error("it reproduces another run")]
    Reproduction,
}

/// What becomes of a run that may leave the queue.
enum Verdict {
    Start(Box<Start>),
    /// A deploy has changed which partitions it reads, so it needs another plan from the leader.
    Replan,
    /// The leader would not start it now.
    Superseded,
    /// It must not run, for this reason.
    Cancel(String),
}

/// What a run records when it starts.
#[derive(Default)]
struct Start {
    partitions: Option<PartitionRange>,
    build: RunBuild,
    inputs_digest: Option<Digest>,
    /// Whether it writes the data of its partition, even if it does not count.
    writes_partition: bool,
    rollback_digest: Option<Digest>,
    upstream_runs: Vec<String>,
    object: Option<String>,
}

impl AutomationTurn<'_> {
    /// Stores the plan of a queued run, which may then be admitted.
    pub(super) fn on_input_plan(
        &mut self,
        namespace: &Namespace,
        name: &str,
        run: RunNo,
        plan: InputPlan,
    ) -> Reply {
        let deployments = &mut self.deployments[namespace];
        let is_awaited = deployments.get(name).is_some_and(|pipeline| {
            let queued = pipeline.queued.get(&run);
            queued.is_some_and(|queued| pipeline.needs_plan(queued))
                && deployments.has_definitions_of(pipeline, &plan)
        });
        if !is_awaited {
            return Reply::Dropped;
        }
        deployments.change(name, |pipeline, _| {
            if let Some(queued) = pipeline.queued.get_mut(&run) {
                queued.plan = Some(plan);
            }
        });
        Reply::Done
    }

    /// Fixes what a run is built from. Returns false if the run has gone back into the queue.
    pub(super) fn start_build(&mut self, number: RunNo, entry: EntryContext) -> bool {
        let run = self.runs.get(number);
        let Some(deployment) = &run.context().deployment else {
            return true;
        };
        // A run that was cancelled in the queue has touched no data, so it is no build.
        if run.is_stopping() || !run.is_live() {
            return true;
        }

        let deployments = &self.deployments[run.namespace()];
        match decide_start(deployments, run, deployment, entry.wall) {
            Verdict::Replan => {
                self.requeue(number);
                return false;
            }
            Verdict::Superseded => {
                self.cancel_unless_stopping(run.number(), SUPERSEDED);
                self.detach_from_backfill(number);
            }
            Verdict::Cancel(reason) => {
                self.cancel_unless_stopping(number, &reason);
                self.detach_from_backfill(number);
            }
            Verdict::Start(start) => {
                // A retry was planned for the facts of that time, and may have queued for long.
                if run.generation() > 0
                    && run.context().partition.is_some()
                    && start.inputs_digest != deployment.inputs_digest
                {
                    let cause = KEPT_STEPS_OUTDATED;
                    self.runs
                        .send(number, RunCommand::DiscardKeptSteps { cause });
                    self.forget_kept_steps(number);
                }
                if !self.runs.get(number).is_stopping() {
                    self.record_start(number, *start, entry.wall);
                }
            }
        }
        true
    }

    fn requeue(&mut self, number: RunNo) {
        self.runs.send(number, RunCommand::Hold);
        let run = self.runs.get(number);
        self.deployments[run.namespace()].change(run.context().pipeline(), |pipeline, _| {
            if let Some(mut admitted) = pipeline.active.remove(&run.number()) {
                admitted.plan = None;
                pipeline.queued.insert(run.number(), admitted);
            }
        });
    }

    fn record_start(&mut self, number: RunNo, mut start: Start, now: WallTime) {
        let namespace = self.runs.get(number).namespace();
        start.build.start_stamp = self.deployments[namespace].next_stamp().0;
        start.build.start_time = Some(now);
        self.discard_earlier_children(number);
        if let Some(partition) = start
            .partitions
            .as_ref()
            .and_then(PartitionRange::to_single)
            && start.build.counts
        {
            self.start_recovery(number, &partition, &mut start.build);
            self.start_child_build(number, &partition, &mut start.build);
        }
        if let Some(partitions) = &start.partitions
            && !start.build.overwritten_periods.is_empty()
        {
            let run = self.runs.get(number);
            self.deployments[run.namespace()].change(run.context().pipeline(), |pipeline, _| {
                pipeline.mark_overwritten(partitions, run.run_id(), &start.build);
            });
        }

        self.update_deployment(number, |deployment| {
            if start.writes_partition {
                deployment
                    .write_stamp
                    .get_or_insert(start.build.start_stamp);
            }
            deployment.build = Some(start.build);
            deployment.inputs_digest = start.inputs_digest;
            deployment.rollback_digest = start.rollback_digest;
            if let Some(plan) = &mut deployment.plan {
                plan.inputs.clear();
                plan.period_inputs.clear();
            }
            // Without a partition, these two name the event that made the run due.
            if start.partitions.is_some() {
                deployment.upstream_runs = start.upstream_runs;
                deployment.object = start.object;
            }
        });
        self.copy_build_to_pipeline(number, start.partitions.as_ref());
        self.inherit_from_upstream(number);
    }

    /// A build that recovers a removed result keeps the revision, unless its result turns out to differ.
    fn start_recovery(&self, number: RunNo, partition: &PartitionId, build: &mut RunBuild) {
        let run = self.runs.get(number);
        let deployments = &self.deployments[run.namespace()];
        if let Some(deployment) = &run.context().deployment
            && run.parent().is_none()
            && let Some(result) = deployments.result_to_recover(deployment, partition)
        {
            let registry = &self.results[run.namespace()];
            let revision = deployments.revision_to_repeat(deployment, partition, build, registry);
            build.revision_stamp = revision.map(|stamp| stamp.0);
            build.recovered_digest = Some(result);
        }
    }

    /// Records the outcome of a run in its pipeline. Returns false if the run is no build.
    pub(super) fn end_build(&mut self, number: RunNo, partitions: Option<&PartitionRange>) -> bool {
        let run = self.runs.get(number);
        let deployments = &mut self.deployments[run.namespace()];
        let stamp = deployments.next_stamp();
        let started = Build::from_record(&run.record());
        let mut ended = run.context().build().cloned();
        if let (Some(started), Some(ended)) = (&started, &mut ended) {
            deployments.note_repeated_inputs(started, ended);
        }
        // A reproduction that fails may have written half of the data.
        if let (Some(ended), Some(partitions)) = (&mut ended, partitions)
            && run.context().reproduction.is_some()
            && run.context().write_stamp().is_some()
            && run.status() != RunStatus::Succeeded
        {
            ended.overwritten_periods = partitions.ids().map(|id| id.number.0).collect();
            deployments.change(run.context().pipeline(), |pipeline, _| {
                pipeline.mark_overwritten(partitions, run.run_id(), ended);
            });
        }
        let has_result = partitions.is_some() && run.status() == RunStatus::Succeeded;
        let result = has_result.then(|| result_digest(run));
        self.update_deployment(number, |deployment| {
            deployment.build = ended;
            if let Some(build) = &mut deployment.build {
                build.end_stamp = Some(stamp.0);
                build.result_digest = result;
                if build
                    .recovered_digest
                    .is_some_and(|old| Some(old) != result)
                {
                    build.revision_stamp = None;
                }
            }
        });
        self.copy_build_to_pipeline(number, partitions)
    }

    /// Returns false if the run is no build.
    pub(super) fn copy_build_to_pipeline(
        &mut self,
        number: RunNo,
        partitions: Option<&PartitionRange>,
    ) -> bool {
        let run = self.runs.get(number);
        let Some(build) = Build::from_record(&run.record()) else {
            return false;
        };
        self.deployments[run.namespace()].change(run.context().pipeline(), |pipeline, _| {
            if let Some((partitions, recorded)) = partitions.zip(run.context().build()) {
                for (partition, own) in build.split(partitions, recorded) {
                    pipeline.record_build(Some(&partition), own);
                }
            } else {
                pipeline.record_build(None, build);
            }
            if let Some(ended) = run.ended_at() {
                pipeline
                    .results
                    .record(run.status(), run.submitted_at(), ended);
            }
        });
        true
    }

    pub(super) fn update_deployment(
        &mut self,
        number: RunNo,
        update: impl FnOnce(&mut RunDeployment),
    ) {
        let mut context = Box::new(self.runs.get(number).context().clone());
        if let Some(deployment) = &mut context.deployment {
            update(deployment);
        }
        self.runs.send(number, RunCommand::SetContext(context));
    }
}

/// Checks that the planned inputs of an admitted run still hold, and collects what it must record.
fn decide_start(
    deployments: &Deployments,
    run: RunView<'_>,
    deployment: &RunDeployment,
    now: WallTime,
) -> Verdict {
    let mut start = Box::<Start>::default();
    let pipeline = deployments.get(&deployment.pipeline);
    let admitted = pipeline.and_then(|pipeline| pipeline.active.get(&run.number()));
    let Some((pipeline, admitted)) = pipeline.zip(admitted) else {
        start.build.reason = NotCounted::PipelineRemoved.to_string();
        return Verdict::Start(start);
    };

    // The leader starts its own run of a partition again, so that one is merely superseded.
    let versions = run.context().executed_versions();
    if let Err(refused) = pipeline.check_may_run(&deployment.pipeline, &versions, None) {
        return match deployment.plan {
            Some(_) => Verdict::Superseded,
            None => Verdict::Cancel(format!(
                "version {} was rolled back while it was queued",
                refused.version
            )),
        };
    }
    start.rollback_digest = pipeline.rolled_back.digest();

    let counted = check_counts_as_build(pipeline, run, now);
    match &counted {
        Ok(()) => start.build.counts = true,
        Err(reason) => start.build.reason = reason.to_string(),
    }
    let Some(partitions) = &admitted.partitions else {
        let inputs = Input::from_messages(&deployment.trigger_inputs);
        let unready = deployments.first_unready(&inputs, now);
        if run.context().partition.is_none() {
            start.inputs_digest = deployments.latest_successes_digest(&run.graph().settings);
        }
        start.build.inputs.clone_from(&deployment.trigger_inputs);
        start.build.unready_input = unready.as_ref().map(Input::to_message);
        return Verdict::Start(start);
    };

    // If a deploy has removed all dependencies, a user's run must not go back into the queue: the
    // leader would send no new plan, so nothing would admit it again.
    let uses_plan = deployment.plan.is_some() || pipeline.settings.dependencies().next().is_some();
    let plan = if uses_plan {
        admitted.plan.as_ref()
    } else {
        None
    };
    let inputs = plan.map_or(&[][..], |plan| &plan.inputs);
    let is_outdated = match plan {
        Some(plan) => !deployments.has_definitions_of(pipeline, plan),
        None => pipeline.needs_plan(admitted),
    };
    let period_end = period_end(run);
    let unready = deployments.first_unready(inputs, period_end);

    // The plan of the leader's own run was checked at its submission, but the run may have waited
    // for the namespace's quota since. Only a person may build on an input that is not ready.
    if deployment.plan.is_some() {
        let has_changed =
            plan.is_none_or(|plan| !deployments.has_facts_of(pipeline, partitions, plan));
        if is_outdated || !start.build.counts || (has_changed && unready.is_some()) {
            return Verdict::Superseded;
        }
    } else if is_outdated {
        return Verdict::Replan;
    }
    if let Some(input) = &unready
        && start.build.counts
        && partitions.count() > 1
    {
        return Verdict::Cancel(format!(
            "a run for several periods needs all its inputs, and those of {} are not ready; a \
             backfill builds the periods that are",
            input.pipeline
        ));
    }

    start.writes_partition =
        deployment.write_stamp.is_some() || matches!(counted, Ok(()) | Err(NotCounted::Early));
    if start.writes_partition {
        if let Err(reason) = &counted
            && run.context().reproduction.is_none()
            && pipeline.has_periods_of(&run.graph().settings)
            && partitions.ids().any(|id| pipeline.has_data(&id))
        {
            return Verdict::Cancel(format!(
                "it would overwrite a partition that is built, but not count: {reason}"
            ));
        }
        for partition in partitions.ids() {
            match check_overwrite(pipeline, &partition, run) {
                Ok(true) => start.build.overwritten_periods.push(partition.number.0),
                Ok(false) => {}
                Err(reason) => return Verdict::Cancel(reason),
            }
        }
    }

    let objects = pipeline.partitions.objects_in(partitions);
    start.partitions = Some(partitions.clone());
    start.inputs_digest = deployments.inputs_digest(inputs, &objects, period_end <= now);
    start.upstream_runs = deployments.newest_runs_of(inputs);
    if let Some(plan) = plan.map(InputPlan::to_message) {
        start.build.inputs = plan.inputs;
        start.build.period_inputs = plan.period_inputs;
    }
    start.build.sources = deployments.sources_of(inputs);
    start.build.unready_input = unready.as_ref().map(Input::to_message);
    if let Some(partition) = partitions.to_single() {
        let seen = pipeline.partitions.objects(&partition);
        start.object = seen.map(|objects| objects.url.clone());
        start.build.object_ids = objects.iter().map(ToString::to_string).collect();
    }
    Verdict::Start(start)
}

/// Covers the outputs of every step, because a reference can select any of them.
fn result_digest(run: RunView<'_>) -> Digest {
    let mut digest = Digest::of(&[]);
    for entry in run.node_records() {
        if let RunLogEntry::Node(step) = entry
            && !(step.outputs.is_empty() && step.artifacts.is_empty())
        {
            digest = Digest::of_encoded(&(digest, step.path, step.outputs, step.artifacts));
        }
    }
    digest
}

/// Whether a run that writes a partition makes it stale. Fails with a reason if it must not start.
fn check_overwrite(
    pipeline: &DeployedPipeline,
    partition: &PartitionId,
    run: RunView<'_>,
) -> Result<bool, String> {
    let reproduction = run.context().reproduction.as_ref();
    let is_old_run = reproduction.is_some() || run.generation() > 0;
    if is_old_run && pipeline.adoption(partition).is_some() {
        return Err("it would overwrite a partition that has been adopted since".to_owned());
    }
    if let Some(reproduction) = reproduction {
        let original = RunId::new(&reproduction.original_run_id);
        return Ok(pipeline.replacing_run(partition, &original).is_some());
    }
    match pipeline.replacing_run(partition, run.run_id()) {
        Some(other) if run.generation() > 0 => Err(format!(
            "its partition has the data of {other}; retry that run, or start a backfill"
        )),
        _ => Ok(false),
    }
}

fn period_end(run: RunView<'_>) -> WallTime {
    let partition = run.context().partition.as_ref();
    partition
        .and_then(|partition| partition.end_time)
        .unwrap_or_default()
}

fn check_counts_as_build(
    pipeline: &DeployedPipeline,
    run: RunView<'_>,
    now: WallTime,
) -> Result<(), NotCounted> {
    let context = run.context();
    if context.is_mocked() {
        return Err(NotCounted::Mocked);
    }
    if context.reproduction.is_some() {
        return Err(NotCounted::Reproduction);
    }
    if !pipeline.has_periods_of(&run.graph().settings) {
        return Err(NotCounted::UnknownPartition);
    }
    let partitions = context.partition.as_ref().map(Partition::range);
    if pipeline.settings.partition.is_some()
        && !partitions.is_some_and(|own| own.ids().all(|id| pipeline.can_build(&id)))
    {
        return Err(NotCounted::UnknownPartition);
    }
    if !has_deployed_parameters(pipeline, run) {
        return Err(NotCounted::OtherParameters);
    }
    if now < period_end(run) {
        return Err(NotCounted::Early);
    }
    Ok(())
}

fn has_deployed_parameters(pipeline: &DeployedPipeline, run: RunView<'_>) -> bool {
    pipeline.has_parameters_of(run.context(), &run.graph().settings, &|| {
        let mut parameters = Vec::new();
        run.initial_scope()
            .overlay
            .for_each_value(&mut |name, _, value| {
                parameters.push((name.clone(), value.clone()));
            });
        parameters
    })
}
