//! Whether a partition still has the data that a child run has built for its parent.
//!
//! Each build of a parent builds its children again. If that always changed their partitions, two
//! parents with a common child would make each other stale for ever. So parents compare revision
//! numbers, and a child that only repeats the build before it keeps the revision.

use dagmar_common::partition::PartitionId;

use super::build::{Build, ChildBuild, Input, Stamp};
use super::partition_rows::PartitionRow;
use super::pipeline::DeployedPipeline;
use super::table::Deployments;

impl DeployedPipeline {
    /// None after a reset, since the number of the child's partition then has another meaning.
    pub fn row_of_child(&self, child: &ChildBuild) -> Option<&PartitionRow> {
        if self.reset > child.revision {
            return None;
        }
        self.partitions.get(&child.partition)
    }

    /// The latest build of a child's partition, unless that still has the child's data.
    pub fn build_replacing_child(&self, child: &ChildBuild) -> Option<&Build> {
        let latest = self.row_of_child(child)?.build.as_ref()?;
        child.is_outdated_by(latest).then_some(latest)
    }
}

impl Build {
    /// Whether its partition has changed after `stamp`, other than by a repetition. A build with
    /// children keeps its revision whatever their data is, so it always counts as a change.
    fn has_new_data_since(&self, stamp: Stamp) -> bool {
        let repeats_older_data = self.is_repetition()
            && self.has_succeeded()
            && self.revision < stamp
            && self.children.is_empty();
        self.last_change() > stamp && !repeats_older_data
    }

    pub(crate) fn is_repetition(&self) -> bool {
        self.revision != self.started.stamp
    }
}

impl Deployments {
    /// The revision of a partition, if it was built well from this version and these very inputs.
    pub(crate) fn repeatable_revision(
        &self,
        name: &str,
        partition: &PartitionId,
        version: u32,
        inputs: &[Input],
    ) -> Option<Stamp> {
        let pipeline = self.get(name)?;
        let row = pipeline.partitions.get(partition)?;
        let latest = row.build.as_ref()?;
        let started = latest.started.stamp;

        let is_good = latest.has_succeeded()
            && latest.flaw.is_none()
            && pipeline.first_rolled_back(latest.versions()).is_none();
        let is_alike = latest.version == version && *latest.inputs == *inputs;
        let mut sources = inputs.iter().flat_map(|input| self.builds_of(input));
        let has_new_data = row.objects_changed > Some(started)
            || sources.any(|source| source.has_new_data_since(started));
        (is_good && is_alike && !has_new_data).then_some(latest.revision)
    }
}
