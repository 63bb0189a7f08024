//! A run that the leader should submit now, and how it becomes a submission.
//!
//! The state machine cannot start the run itself, because the pipeline's template is in the blob
//! store. The submission says which event or which records called for it, so that `apply` can refuse
//! one that comes twice or too late.

use std::borrow::Cow;
use std::sync::Arc;

use dagmar_run_log::Submission;
use dagmar_types::context::{RunDeployment, TriggerKind};
use dagmar_types::error::Error;
use dagmar_types::graph::{Graph, OBJECT_PARAMETER};
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::logical_time;
use dagmar_types::partition::PartitionRange;
use dagmar_types::time::WallTime;
use dagmar_types::value::Value;

use super::build::InputPlan;
use super::due_runs::{DueEvent, DueRun};

/// The most launches of one pipeline in one round, so that the other pipelines get their turn.
pub const LAUNCHES_MAX: usize = 32;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Launch {
    pub name: Arc<str>,
    pub version: u32,
    pub template: Digest,
    pub target: LaunchTarget,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LaunchTarget {
    /// The run for an event, in a pipeline without partitions.
    Due(DueRun),
    Partition(PartitionStart),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionStart {
    pub(crate) partitions: PartitionRange,
    pub(crate) trigger: TriggerKind,
    /// When the partition is due. If the pipeline has a schedule, this is the run's scheduled time.
    pub(crate) due: WallTime,
    pub plan: InputPlan,
    pub backfill: Option<BackfillStart>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackfillStart {
    pub id: u64,
    pub author: String,
    /// Present if the backfill repeats only some steps.
    pub retry: Option<StepRetry>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepRetry {
    pub run: RunId,
    /// Dot paths.
    pub steps: Vec<String>,
}

impl Launch {
    pub fn partition_start(&self) -> Option<&PartitionStart> {
        match &self.target {
            LaunchTarget::Due(_) => None,
            LaunchTarget::Partition(start) => Some(start),
        }
    }

    pub fn partitions(&self) -> Option<&PartitionRange> {
        Some(&self.partition_start()?.partitions)
    }

    pub fn backfill(&self) -> Option<&BackfillStart> {
        self.partition_start()?.backfill.as_ref()
    }

    /// Turns the version's template, whose graph is `graph`, into the submission of this run. The
    /// template's id stays for a run that has neither a partition nor a scheduled time.
    pub fn prepare(
        &self,
        submission: &mut Submission,
        graph: &Graph,
        now: WallTime,
    ) -> Result<(), Error> {
        submission.is_id_generated = true;
        submission.context.scheduled_time = None;
        let deployment = match &self.target {
            LaunchTarget::Due(due) => self.prepare_event(due, submission, graph)?,
            LaunchTarget::Partition(start) => self.prepare_partition(start, submission, graph)?,
        };
        submission.context.deployment = Some(deployment);

        let mut graph = Cow::Borrowed(graph);
        if let Some(key) = self.partitions().and_then(|own| own.key.as_ref())
            && let Some(partitioning) = &graph.settings.partition
            && !partitioning.has_key(Some(key))
        {
            graph.to_mut().accept_keys([key.clone()]);
        }
        logical_time::bind(
            &graph,
            &mut submission.parameters,
            &mut submission.context,
            now,
        )
    }

    fn prepare_event(
        &self,
        due: &DueRun,
        submission: &mut Submission,
        graph: &Graph,
    ) -> Result<RunDeployment, Error> {
        let mut deployment = self.deployment(due.trigger);
        deployment.ticket = Some(due.ticket);
        match &due.event {
            DueEvent::Time(time) => {
                submission.context.scheduled_time = Some(*time);
                if let Some(schedule) = graph.settings.cluster_schedule()? {
                    let time = schedule.format_time(*time);
                    submission.run = RunId::new(&format!("{}-{time}", self.name));
                }
            }
            DueEvent::Successes(runs) => {
                deployment.upstream_runs = runs.iter().map(RunId::to_string).collect();
                deployment.trigger_inputs =
                    due.inputs.iter().map(|input| input.to_message()).collect();
            }
            DueEvent::Object { url, id } => {
                set_parameter(submission, OBJECT_PARAMETER, url);
                let explicit = &mut submission.context.explicit_parameters;
                explicit.push(OBJECT_PARAMETER.to_owned());
                deployment.object = Some(url.clone());
                deployment.object_id = Some(id.to_string());
            }
        }
        Ok(deployment)
    }

    fn prepare_partition(
        &self,
        start: &PartitionStart,
        submission: &mut Submission,
        graph: &Graph,
    ) -> Result<RunDeployment, Error> {
        if let Some(calendar) = graph.settings.calendar()? {
            let partitioning = calendar.partitioning();
            set_parameter(
                submission,
                &partitioning.name,
                &calendar.range_label(&start.partitions),
            );
            if let Some(name) = partitioning.key_parameter()
                && let Some(key) = &start.partitions.key
            {
                set_parameter(submission, name, key.as_str());
            }
            submission.run = calendar.run_id(&self.name, &start.partitions);
        }

        let mut deployment = self.deployment(start.trigger);
        deployment.plan = Some(start.plan.to_message());
        let context = &mut submission.context;
        if let Some(backfill) = &start.backfill {
            deployment.backfill = Some(backfill.id);
            context.other_initiators.push(backfill.author.clone());
        } else if graph.settings.triggers.schedule.is_some() {
            context.scheduled_time = Some(start.due);
        }
        Ok(deployment)
    }

    fn deployment(&self, trigger: TriggerKind) -> RunDeployment {
        RunDeployment {
            pipeline: self.name.to_string(),
            version: self.version,
            trigger: trigger.into(),
            ..RunDeployment::default()
        }
    }
}

fn set_parameter(submission: &mut Submission, name: &str, text: &str) {
    submission.parameters.retain(|(other, _)| **other != *name);
    submission.parameters.push((name.into(), Value::text(text)));
}
