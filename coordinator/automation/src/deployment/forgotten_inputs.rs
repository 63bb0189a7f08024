//! Keeps stale results stale when the pipeline from which they were built is removed or reset.
//!
//! Staleness is derived by comparing a result with the records of its sources. Without those records
//! the result would look current again. So this is the one case in which staleness is written down.

use std::sync::Arc;

use dagmar_results::ResultRegistry;
use dagmar_run_log::alert::PartitionProblem;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::partition::{PartitionId, PartitionRange};

use super::build::{InputFlaw, InputPartitions};
use super::sources::{BuildSource, SourcePart, stale_reason};
use super::table::{Deployments, PipelinesByName};

/// Why a pipeline loses its records.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordLoss {
    /// It keeps its versions.
    Reset,
    Removal,
}

/// A pipeline and one of its partitions.
type Partition = (Arc<str>, PartitionId);

/// Follows sources upstream, and remembers which partitions it has found to be stale or current.
struct StalenessSearch<'a> {
    pipelines: &'a PipelinesByName,
    is_stale: SortedMap<Partition, bool>,
}

impl Deployments {
    /// Marks the builds and aliases that are stale because of the pipeline `name`. Call this just
    /// before its records are discarded.
    pub(crate) fn preserve_staleness_from(
        &mut self,
        name: &str,
        loss: RecordLoss,
        registry: &mut Arc<ResultRegistry>,
    ) {
        let mut search = StalenessSearch {
            pipelines: &self.rows.pipelines,
            is_stale: SortedMap::new(),
        };
        let mut is_affected = |mut sources: Vec<BuildSource>| {
            sources.retain(|source| source.is_lost_with(name, loss));
            search.has_stale_source(sources)
        };

        let mut dependants = Vec::new();
        for (dependant, pipeline) in self.built_from(name) {
            if **dependant == *name {
                continue;
            }
            let mut stale = Vec::new();
            for (partition, build) in pipeline.builds() {
                if is_affected(build.sources(dependant, partition.as_ref())) {
                    let partition = partition.map(PartitionRange::from);
                    stale.push((partition, build.run.clone(), build.generation));
                }
            }
            dependants.push((dependant.clone(), stale));
        }
        let mut aliases = Vec::new();
        for (alias, version) in registry.current_versions() {
            if is_affected(BuildSource::from_messages(&version.sources)) {
                aliases.push(alias.to_owned());
            }
        }

        let flaw = InputFlaw::Forgotten {
            pipeline: name.into(),
        };
        for (dependant, stale) in dependants {
            self.change(&dependant, |pipeline, _| {
                // After a reset, its versions can still make these builds stale.
                if loss == RecordLoss::Removal {
                    pipeline.built_from.remove(name);
                }
                for (partition, run, generation) in stale {
                    pipeline.amend_build(partition.as_ref(), &run, generation, |build| {
                        build.flaw.get_or_insert_with(|| Box::new(flaw.clone()));
                    });
                }
            });
        }
        let source = BuildSource::new(&name.into(), SourcePart::Flaw(flaw), self.stamp());
        for alias in aliases {
            Arc::make_mut(registry).replace_sources(&alias, vec![source.to_message()]);
        }
    }
}

impl BuildSource {
    fn is_lost_with(&self, name: &str, loss: RecordLoss) -> bool {
        let is_lost = match self.part {
            SourcePart::Version(_) => loss == RecordLoss::Removal,
            SourcePart::Partitions(..) => true,
            SourcePart::Flaw(_) => false,
        };
        is_lost && *self.pipeline == *name
    }
}

impl StalenessSearch<'_> {
    fn has_stale_source(&mut self, sources: Vec<BuildSource>) -> bool {
        let pipelines = self.pipelines;
        let reason = stale_reason(sources, pipelines, &mut |name, partitions| {
            let mut built = built_among(pipelines, name, partitions).into_iter();
            built.find(|id| self.search((name.clone(), id.clone())))
        });
        reason.is_some()
    }

    /// Whether a partition is stale. This keeps its own stack, because a pipeline that depends on
    /// its previous partition forms a chain of any length.
    fn search(&mut self, start: Partition) -> bool {
        let mut stack = vec![start.clone()];
        let mut visited = SortedSet::new();
        while let Some(partition) = stack.pop() {
            if self.is_stale.contains_key(&partition) {
                continue;
            }
            let mut unknown = Vec::new();
            let is_stale = self.is_known_to_be_stale(&partition, &mut unknown);
            if visited.insert(partition.clone()) && !is_stale && !unknown.is_empty() {
                // Come back to this partition once the answers for its sources are known.
                stack.push(partition);
                stack.extend(unknown);
            } else {
                self.is_stale.insert(partition, is_stale);
            }
        }
        self.is_stale.get(&start) == Some(&true)
    }

    /// Adds the sources for which there is no answer yet to `unknown`.
    fn is_known_to_be_stale(&self, (name, id): &Partition, unknown: &mut Vec<Partition>) -> bool {
        let Some(pipeline) = self.pipelines.get(name) else {
            return false;
        };
        // What the current version requires follows from calendars, so only the leader can check it.
        let observations = &pipeline.observations;
        if observations.was_alerted(PartitionProblem::Stale, id) {
            return true;
        }
        let Some(build) = pipeline.partitions.build(id) else {
            return false;
        };
        let sources = build.sources(name, Some(id));
        let reason = stale_reason(sources, self.pipelines, &mut |name, partitions| {
            for id in built_among(self.pipelines, name, partitions) {
                let source = (name.clone(), id);
                match self.is_stale.get(&source) {
                    Some(true) => return Some(source.1),
                    Some(false) => {}
                    None => unknown.push(source),
                }
            }
            None
        });
        reason.is_some()
    }
}

/// Those of some partitions that have a row or are adopted.
fn built_among(
    pipelines: &PipelinesByName,
    name: &str,
    partitions: &InputPartitions,
) -> Vec<PartitionId> {
    let Some(pipeline) = pipelines.get(name) else {
        return Vec::new();
    };
    let rows = pipeline.partitions.of_input(partitions);
    let mut built = Vec::from_iter(rows.map(|(id, _)| id));
    // Nothing has read a partition that failed before its key was removed.
    built.retain(|id| pipeline.has_data(id) || pipeline.can_build(id));
    for key in pipeline.keys_of(&partitions.keys) {
        let adoptions = &pipeline.adoptions;
        built.extend(adoptions.partitions_of_key(&key, partitions.numbers()));
    }
    built
}
