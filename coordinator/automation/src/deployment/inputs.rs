//! Validates and resolves the inputs of a build: ranges of partitions of upstream pipelines.
//!
//! The leader names the inputs in an [`InputPlan`]. It has read the state a moment earlier, and may
//! have been replaced since. So `apply` checks that the plan still holds, and only then looks up
//! the builds that have made those inputs.

use dagmar_types::context::SourceBuild;
use dagmar_types::encoding;
use dagmar_types::graph::PipelineSettings;
use dagmar_types::ids::Digest;
use dagmar_types::partition::PartitionRange;
use dagmar_types::time::WallTime;

use super::build::{Build, Input, InputPartitions, InputPlan, Stamp};
use super::object_watch::ObjectId;
use super::pipeline::{DeployedPipeline, upstream_pipelines};
use super::table::Deployments;

/// The most upstream builds that the record of a run names one by one.
pub const SOURCES_MAX: usize = 10_000;

impl Deployments {
    /// Whether the definitions from which a plan for a run of `pipeline` was made are still current.
    pub(crate) fn has_definitions_of(&self, pipeline: &DeployedPipeline, plan: &InputPlan) -> bool {
        let is_unchanged = |upstream| match self.get(upstream) {
            Some(upstream) => upstream.activated <= plan.seen,
            None => self.last_removal() <= plan.seen,
        };
        pipeline.activated <= plan.seen && upstream_pipelines(&pipeline.settings).all(is_unchanged)
    }

    /// Whether everything that made the leader start these partitions is still as the leader saw it.
    pub(crate) fn has_facts_of(
        &self,
        pipeline: &DeployedPipeline,
        partitions: &PartitionRange,
        plan: &InputPlan,
    ) -> bool {
        let mut own = pipeline.builds_of(Some(partitions));
        self.has_definitions_of(pipeline, plan)
            && pipeline.adoptions.changed <= plan.seen
            && own.all(|build| build.last_change() <= plan.seen)
            && !plan
                .inputs
                .iter()
                .any(|input| self.has_changed_since(input, plan.seen))
    }

    fn has_changed_since(&self, input: &Input, stamp: Stamp) -> bool {
        let upstream = self.get(&input.pipeline);
        upstream.is_some_and(|upstream| upstream.adoptions.changed > stamp)
            || self
                .builds_of(input)
                .any(|build| build.last_change() > stamp)
    }

    /// The latest builds of an input, whatever their outcomes.
    pub(super) fn builds_of<'a>(
        &'a self,
        input: &'a Input,
    ) -> Box<dyn Iterator<Item = &'a Build> + 'a> {
        let Some(upstream) = self.get(&input.pipeline) else {
            return Box::new(std::iter::empty());
        };
        match &input.partitions {
            Some(partitions) => {
                let rows = upstream.partitions.of_input(partitions);
                let needed = rows.filter(|(id, _)| upstream.has_partition(id));
                Box::new(needed.filter_map(|(_, row)| row.build.as_ref()))
            }
            None => Box::new(upstream.last_build.iter()),
        }
    }

    /// The first part of the inputs that has no successful build, for a partition that ends at
    /// `period_end`. It is a single partition, or a pipeline that has none.
    pub(crate) fn first_unready(&self, inputs: &[Input], period_end: WallTime) -> Option<Input> {
        inputs.iter().find_map(|input| {
            let Some(upstream) = self.get(&input.pipeline) else {
                return Some(input.clone());
            };
            let Some(partitions) = &input.partitions else {
                let success = upstream.success_since(period_end);
                return success.is_none().then(|| input.clone());
            };
            let unready = upstream
                .partitions_in(partitions)
                .find(|id| !upstream.has_data(id))?;
            Some(Input {
                pipeline: input.pipeline.clone(),
                partitions: Some(InputPartitions::single(unready)),
            })
        })
    }

    /// The builds that have made the inputs, for lineage.
    pub(crate) fn sources_of(&self, inputs: &[Input]) -> Vec<SourceBuild> {
        // Pipelines without partitions come first, so that the limit never drops them. Unlike a
        // partition, such an input is not traced back to its build in any other way.
        let whole = inputs.iter().filter(|input| input.partitions.is_none());
        let partitioned = inputs.iter().filter(|input| input.partitions.is_some());
        let mut partitions = Vec::from_iter(partitioned.flat_map(|input| self.builds_of(input)));
        // One run can have built many of them.
        partitions.dedup_by_key(|build| build.started.stamp);
        // Then come those with bad results, because the new run inherits its mark from this list.
        partitions.sort_by_key(|build| build.invalidated.is_none() && build.flaw.is_none());
        whole
            .flat_map(|input| self.builds_of(input))
            .chain(partitions)
            .take(SOURCES_MAX)
            .map(|build| SourceBuild {
                run_id: build.run.to_string(),
                generation: build.generation,
            })
            .collect()
    }

    /// For each input, the run that has succeeded last. People see these as the cause of a build.
    pub(crate) fn newest_runs_of(&self, inputs: &[Input]) -> Vec<String> {
        let newest_of = |input| {
            let successes = self.builds_of(input).filter(|build| build.has_succeeded());
            let newest = successes.max_by_key(|build| build.last_change())?;
            Some(newest.run.to_string())
        };
        inputs.iter().filter_map(newest_of).collect()
    }

    /// Identifies the data that a run without a partition would read now. None if it has no upstream.
    ///
    /// Such a run may read any partition, whatever has started it. So every upstream success counts.
    pub(crate) fn latest_successes_digest(&self, settings: &PipelineSettings) -> Option<Digest> {
        let mut bytes = Vec::new();
        for dependency in settings.dependencies() {
            let upstream = self.get(&dependency.pipeline);
            let success = upstream.and_then(|upstream| upstream.results.success);
            encoding::encode_into(&success.map(|success| success.ended), &mut bytes);
        }
        (!bytes.is_empty()).then(|| Digest::of(&bytes))
    }

    /// Identifies the data that a run of a partition would read now. None if the partition has
    /// neither inputs nor objects, and has ended: nothing is then known that could change.
    ///
    /// The digest leaves out stamps, which need not be the same after a restore.
    pub(crate) fn inputs_digest(
        &self,
        inputs: &[Input],
        objects: &[ObjectId],
        has_period_ended: bool,
    ) -> Option<Digest> {
        if inputs.is_empty() && objects.is_empty() && has_period_ended {
            return None;
        }

        let mut bytes = Vec::new();
        encoding::encode_into(&(has_period_ended, objects), &mut bytes);
        for build in inputs.iter().flat_map(|input| self.builds_of(input)) {
            encoding::encode_into(&(&build.run, &build.uid, build.generation), &mut bytes);
            encoding::encode_into(&(build.status, build.has_succeeded()), &mut bytes);
        }
        // Between an undo and another adoption, somebody may have replaced the data.
        for input in inputs {
            if let Some(upstream) = self.get(&input.pipeline)
                && let Some(partitions) = &input.partitions
                && !upstream.adoptions.is_empty()
            {
                let ids = upstream.partitions_in(partitions);
                for adoption in ids.filter_map(|id| upstream.adoption(&id)) {
                    encoding::encode_into(&adoption.moment.time, &mut bytes);
                }
            }
        }
        Some(Digest::of(&bytes))
    }
}
