//! Whether a partition still has the data that others have used, although a child run has built it
//! again.
//!
//! Each build of a parent builds its children again. If that always changed their partitions, two
//! parents with a common child would make each other stale for ever, and so would a parent and an
//! input that needs its child. So a child that only repeats the build before it keeps the revision,
//! and is no change. The same goes for a backfill that recovers the same result as a removed run.

use dagmar_results::ResultRegistry;
use dagmar_types::collections::SortedSet;
use dagmar_types::context::{BuildInput, RunBuild, RunDeployment};
use dagmar_types::ids::Digest;
use dagmar_types::partition::PartitionId;

use super::build::{Build, ChildBuild, Input, InputPartitions, Stamp};
use super::pipeline::DeployedPipeline;
use super::sources::SourcePart;
use super::table::{Deployments, PipelinesByName};

impl DeployedPipeline {
    /// The latest build of a child's partition. None after a reset, since the number of that
    /// partition then has another meaning.
    pub fn build_of_child(&self, child: &ChildBuild) -> Option<&Build> {
        if self.reset > child.revision {
            return None;
        }
        self.partitions.build(&child.partition)
    }

    /// The latest build of a child's partition, unless that still has the child's data.
    pub fn build_replacing_child(&self, child: &ChildBuild) -> Option<&Build> {
        let latest = self.build_of_child(child)?;
        latest.replaces_revision(child.revision).then_some(latest)
    }
}

impl Build {
    /// Whether its partition has changed after `stamp`, other than by a successful repetition.
    pub(super) fn has_new_data_since(&self, stamp: Stamp) -> bool {
        let repeats_older_data = self.is_repetition()
            && self.has_succeeded()
            && self.revision < stamp
            && self.children.iter().all(|child| child.revision < stamp);
        self.last_change() > stamp && !repeats_older_data
    }

    /// Whether its partition no longer has the revision that it had at `stamp`. The builds of one
    /// revision have the same data, so invalidating the latest affects them all.
    pub(super) fn replaces_revision(&self, stamp: Stamp) -> bool {
        self.revision > stamp || self.invalidated.is_some()
    }

    pub(crate) fn is_repetition(&self) -> bool {
        self.revision != self.started.stamp
    }

    /// The pipelines of the children whose own sources it has inherited, with duplicates.
    fn inherited_children(&self) -> impl Iterator<Item = &str> {
        let is_input = |name: &str| self.inputs.iter().any(|input| *input.pipeline == *name);
        self.inherited
            .iter()
            .filter(|source| source.through.as_ref() == Some(&source.pipeline))
            .map(|source| &*source.pipeline)
            .filter(move |name| !is_input(name))
    }

    fn has_inherited_version(&self, name: &str, version: u32) -> bool {
        let mut sources = self.inherited.iter();
        sources
            .any(|source| *source.pipeline == *name && source.part == SourcePart::Version(version))
    }
}

/// The revision of a partition, if it was built well from what a new build would get: this
/// version, these inputs, and the same children and references.
pub fn repeatable_revision(
    pipelines: &PipelinesByName,
    name: &str,
    partition: &PartitionId,
    version: u32,
    inputs: &[Input],
    registry: &ResultRegistry,
) -> Option<Stamp> {
    let (name, pipeline) = pipelines.get_key_value(name)?;
    let latest = pipeline.partitions.build(partition)?;
    if !latest.has_succeeded() || latest.version != version || *latest.inputs != *inputs {
        return None;
    }

    let mut sources = latest.sources(name, Some(partition)).into_iter();
    let mut references = latest.references.iter();
    let whole_inputs = inputs.iter().filter(|input| input.partitions.is_none());
    let mut whole_builds =
        whole_inputs.filter_map(|input| pipelines.get(&input.pipeline)?.last_build.as_ref());
    let has_new_data = sources.any(|source| source.change(pipelines).is_some())
        || references.any(|used| used.moved_to(pipelines, registry).is_some())
        || has_changed_child(pipelines, registry, latest)
        || whole_builds.any(|build| build.has_new_data_since(latest.started.stamp));
    (!has_new_data).then_some(latest.revision)
}

/// Whether a child without partitions, or such a child of that one, would have other code or read
/// other results than it did for `build`. It has no revision that would show that.
fn has_changed_child(
    pipelines: &PipelinesByName,
    registry: &ResultRegistry,
    build: &Build,
) -> bool {
    let mut pending = Vec::from_iter(build.inherited_children());
    let mut visited = SortedSet::new();
    while let Some(name) = pending.pop() {
        let Some(child) = pipelines.get(name) else {
            continue;
        };
        if child.settings.partition.is_some() || !visited.insert(name) {
            continue;
        }
        if !build.has_inherited_version(name, child.current) {
            return true;
        }

        // Nothing is recorded of the child's own run, but its latest success reads the same names.
        let Some(success) = &child.last_success else {
            continue;
        };
        let mut references = success.references.iter();
        if references.any(|used| used.may_have_moved_since(build.started, pipelines, registry))
            || has_new_upstream_result(pipelines, child, build.started.stamp)
        {
            return true;
        }
        pending.extend(success.inherited_children());
    }
    false
}

/// Whether a pipeline without partitions that `reader` depends on has succeeded after `stamp`.
fn has_new_upstream_result(
    pipelines: &PipelinesByName,
    reader: &DeployedPipeline,
    stamp: Stamp,
) -> bool {
    reader
        .settings
        .dependencies()
        .filter_map(|dependency| pipelines.get(dependency.pipeline.as_str()))
        .filter_map(|upstream| upstream.last_success.as_ref())
        .any(|success| success.has_new_data_since(stamp))
}

impl Deployments {
    /// The revision that a run of this partition keeps if it only repeats the latest build.
    pub(crate) fn revision_to_repeat(
        &self,
        deployment: &RunDeployment,
        partition: &PartitionId,
        build: &RunBuild,
        registry: &ResultRegistry,
    ) -> Option<Stamp> {
        let inputs = Input::from_messages(&build.inputs);
        repeatable_revision(
            &self.rows.pipelines,
            &deployment.pipeline,
            partition,
            deployment.version,
            &inputs,
            registry,
        )
    }

    /// The result of a removed run, if a backfill runs its partition although nobody has selected it.
    pub(crate) fn result_to_recover(
        &self,
        deployment: &RunDeployment,
        partition: &PartitionId,
    ) -> Option<Digest> {
        let name = deployment.pipeline.as_str();
        let latest = self.get(name)?.partitions.build(partition)?;
        let backfill = self.backfills().get(deployment.backfill?)?;
        let target = backfill.progress_in(name)?.open_target(partition)?;
        if backfill.request.rebuilds_inputs && latest.is_removed && !target.is_selected {
            latest.result
        } else {
            None
        }
    }

    /// Writes into the record of a run that ends which of its inputs were repeated meanwhile.
    pub(crate) fn note_repeated_inputs(&self, build: &Build, record: &mut RunBuild) {
        let first_repeated = |inputs: &[BuildInput]| {
            let repeated = self.input_repeated_during(build, &Input::from_messages(inputs))?;
            Some(repeated.to_message())
        };
        if record.unready_input.is_none() {
            record.unready_input = first_repeated(&record.inputs);
        }
        for period in &mut record.period_inputs {
            period.unready_input = first_repeated(&period.inputs);
        }
    }

    /// An input that another run has repeated while `build` was running. The revision
    /// does not show it, but `build` may have read data that was only half written.
    fn input_repeated_during(&self, build: &Build, inputs: &[Input]) -> Option<Input> {
        inputs.iter().find_map(|input| {
            let is_own_child = |id: &PartitionId| {
                let mut children = build.children.iter();
                children.any(|child| child.pipeline == input.pipeline && child.partition == *id)
            };
            let rows = &self.get(&input.pipeline)?.partitions;
            let mut changed = rows.changed_among(input.partitions.as_ref()?, build.started.stamp);
            let (repeated, _) = changed.find(|(id, row)| {
                row.build.as_ref().is_some_and(|latest| {
                    latest.is_repetition()
                        && latest.last_change() > build.started.stamp
                        && !is_own_child(id)
                })
            })?;
            Some(Input {
                pipeline: input.pipeline.clone(),
                partitions: Some(InputPartitions::single(repeated)),
            })
        })
    }
}
