//! Works out which partitions a run reads. This needs calendars, so the leader does it.
//!
//! A run that the leader starts brings its [`InputPlan`] along. A run that somebody else starts or
//! retries stays queued until the leader has proposed one. `apply` asks for another plan if a deploy
//! comes in between, so a build always gets the dependencies that are deployed when it starts.

use std::sync::Arc;

use dagmar_types::collections::SortedMap;
use dagmar_types::context::Partition;
use dagmar_types::error::Error;
use dagmar_types::graph::PipelineSettings;
use dagmar_types::ids::{Digest, RunNo};
use dagmar_types::limits::RANGE_INPUTS_MAX;
use dagmar_types::namespace::Namespace;
use dagmar_types::partition::PartitionRange;
use dagmar_types::time::WallTime;

use super::build::{Input, InputKeys, InputPartitions, InputPlan, Stamp};
use super::change::PipelineChange;
use super::pipeline::{DeployedPipeline, upstream_pipelines};
use super::table::Deployments;
use crate::command::AutomationCommand;
use crate::state::AutomationView;

/// The most queued runs of one pipeline that get their plans in one round.
const PLANS_MAX: usize = 32;

/// A queued run that waits for its plan, with all that is needed to make it on another thread.
#[derive(Clone, Debug)]
pub struct InputWork {
    namespace: Namespace,
    pub name: Arc<str>,
    run: RunNo,
    partitions: PartitionRange,
    seen: Stamp,
    pipeline: Arc<DeployedPipeline>,
    upstream: SortedMap<String, Arc<DeployedPipeline>>,
}

/// The inputs of some partitions of the pipeline `name`. `deployed` finds another pipeline's settings.
///
/// Fails only if this program lacks a time zone that one of the pipelines was deployed with.
pub fn inputs_of<'a>(
    name: &str,
    settings: &'a PipelineSettings,
    partitions: &PartitionRange,
    deployed: impl Fn(&str) -> Option<&'a PipelineSettings>,
) -> Result<Vec<Input>, Error> {
    let Some(calendar) = settings.calendar()? else {
        return Ok(Vec::new());
    };

    let mut inputs = Vec::new();
    for dependency in settings.dependencies() {
        let upstream = if dependency.pipeline == name {
            Some(settings)
        } else {
            deployed(&dependency.pipeline)
        };

        let mut read = None;
        if let Some(upstream) = upstream
            && let Some(upstream) = upstream.calendar()?
        {
            let mapping = dependency.mapping;
            let periods = mapping.upstream_periods(&calendar, &upstream, partitions.numbers());
            // All of the periods are before the upstream's `from`, so there is nothing to read.
            if periods.is_empty() {
                continue;
            }
            let keys = InputKeys::matching(upstream.partitioning(), partitions.key.as_ref());
            read = Some(InputPartitions::new(periods, keys));
        }
        inputs.push(Input {
            pipeline: dependency.pipeline.as_str().into(),
            partitions: read,
        });
    }
    Ok(inputs)
}

impl InputPlan {
    /// The arguments after `seen` are those of [`inputs_of`].
    pub fn new<'a>(
        seen: Stamp,
        name: &str,
        settings: &'a PipelineSettings,
        partitions: &PartitionRange,
        deployed: impl Fn(&str) -> Option<&'a PipelineSettings>,
    ) -> Result<InputPlan, Error> {
        let mut plan = InputPlan {
            seen,
            inputs: inputs_of(name, settings, partitions, &deployed)?,
            period_inputs: Vec::new(),
        };
        // Only the retry of an older version can exceed the limit. Each of its periods then counts
        // as having read the inputs of all.
        let count = partitions.count();
        if count > 1 && (1..=RANGE_INPUTS_MAX).contains(&(count * plan.inputs.len())) {
            for id in partitions.ids() {
                let own = inputs_of(name, settings, &id.into(), &deployed)?;
                plan.period_inputs.push(own);
            }
        }
        Ok(plan)
    }
}

impl AutomationView<'_> {
    /// The queued runs that wait for their plans.
    pub fn input_work(self) -> Vec<InputWork> {
        let deployments = self.deployments();
        let copy_of = |name: &str| Some((name.to_owned(), deployments.get(name)?.clone()));

        let mut work = Vec::new();
        for (name, pipeline) in deployments.with_runs() {
            let waiting = pipeline
                .queued
                .iter()
                .filter(|(_, run)| pipeline.needs_plan(run))
                .filter_map(|(number, run)| Some((*number, run.partitions.clone()?)));
            for (run, partitions) in waiting.take(PLANS_MAX) {
                let upstream = upstream_pipelines(&pipeline.settings).filter_map(copy_of);
                work.push(InputWork {
                    namespace: self.name().clone(),
                    name: name.clone(),
                    run,
                    partitions,
                    seen: deployments.stamp(),
                    pipeline: pipeline.clone(),
                    upstream: upstream.collect(),
                });
            }
        }
        work
    }
}

impl InputWork {
    pub fn command(&self) -> Result<AutomationCommand, Error> {
        let deployed = |name: &str| Some(&self.upstream.get(name)?.settings);
        let settings = &self.pipeline.settings;
        let plan = InputPlan::new(self.seen, &self.name, settings, &self.partitions, deployed)?;
        let change = PipelineChange::PlanInputs {
            run: self.run,
            plan,
        };
        Ok(change.into_command(self.namespace.clone(), self.name.clone()))
    }
}

impl Deployments {
    /// The digest of inputs that a run of the pipeline `name` would get if it left the queue `now`.
    /// `settings` are those of the run, which may have an older version.
    pub fn expected_inputs_digest(
        &self,
        name: &str,
        settings: &PipelineSettings,
        partition: &Partition,
        now: WallTime,
    ) -> Result<Option<Digest>, Error> {
        let pipeline = self.get(name);
        let Some(pipeline) = pipeline.filter(|pipeline| pipeline.has_periods_of(settings)) else {
            return Ok(None);
        };
        let range = partition.range();
        let deployed = |name: &str| Some(&self.get(name)?.settings);
        let inputs = inputs_of(name, &pipeline.settings, &range, deployed)?;
        let objects = pipeline.partitions.objects_in(&range);
        Ok(self.inputs_digest(&inputs, &objects, partition.end_time <= Some(now)))
    }
}
