//! What the rebuild of a partition would get through its references.
//!
//! The settings of a pipeline do not list its aliases, so this goes by those of the latest build.

use dagmar_types::partition::PartitionId;

use super::rules::Rules;
use crate::deployment::{BuildSource, ChildBuild, Input, UsedReference};

impl<'a> Rules<'a> {
    /// Leaves out the `@latest` of the pipeline itself, which each of its builds moves.
    pub(super) fn references(&self, id: &PartitionId) -> Vec<&'a UsedReference> {
        let build = self.pipeline.partitions.build(id);
        let all = build.into_iter().flat_map(|build| &build.references);
        all.filter(|used| used.pipeline() != Some(&**self.name))
            .collect()
    }

    /// The partitions of other pipelines whose repair a rebuild would benefit from, although they are
    /// not its inputs: those of its children, and those behind the exact results that it reads. An
    /// alias does not follow a repair.
    pub(super) fn indirect_inputs(&self, id: &PartitionId) -> Vec<Input> {
        let Some(build) = self.pipeline.partitions.build(id) else {
            return Vec::new();
        };
        let mut sources = build.inherited.to_vec();
        for used in self.references(id) {
            sources.retain(|source| source.through.as_ref() != Some(&used.name));
            if used.pipeline().is_some() {
                sources.extend(used.current_sources(&self.facts.pipelines, &self.facts.results));
            }
        }
        let mut inputs = Vec::from_iter(build.children.iter().map(ChildBuild::to_input));
        inputs.extend(sources.iter().filter_map(BuildSource::to_input));
        inputs.retain(|input| input.pipeline != *self.name);
        inputs
    }
}
