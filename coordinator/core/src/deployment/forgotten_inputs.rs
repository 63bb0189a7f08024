//! Keeps stale builds stale when the pipeline from which they were built is removed or reset.
//!
//! Staleness is derived by comparing a build with the records of its inputs. Without those records
//! the build would look current again. So this is the one case in which staleness is written down.

use std::collections::BTreeMap;
use std::sync::Arc;

use dagmar_common::partition::PartitionId;

use super::build::{Build, Input, InputFlaw};
use super::partition_rows::PartitionRow;
use super::table::Deployments;

/// A partition with its latest build.
#[derive(Clone)]
struct Built<'a> {
    pipeline: &'a str,
    partition: PartitionId,
    row: &'a PartitionRow,
    build: &'a Build,
}

/// Follows inputs upstream, and remembers which partitions it has found to be stale or current.
struct StalenessSearch<'a> {
    deployments: &'a Deployments,
    is_stale: BTreeMap<(&'a str, PartitionId), bool>,
}

impl Deployments {
    /// Marks the builds that are stale because of the pipeline `name`. Call this just before its
    /// records are discarded.
    pub(crate) fn preserve_staleness_from(&mut self, name: &str) {
        let flaw = InputFlaw::Forgotten {
            pipeline: name.into(),
        };
        for (dependant, stale) in self.stale_because_of(name) {
            self.change(&dependant, |pipeline, _| {
                pipeline.built_from.remove(name);
                for partition in stale {
                    if let Some(build) = &mut pipeline.row_mut(&partition).build {
                        build.flaw.get_or_insert_with(|| Box::new(flaw.clone()));
                    }
                }
            });
        }
    }

    /// The pipelines that were built from `name`, each with the partitions that it makes stale.
    fn stale_because_of(&self, name: &str) -> BTreeMap<Arc<str>, Vec<PartitionId>> {
        let mut search = StalenessSearch {
            deployments: self,
            is_stale: BTreeMap::new(),
        };
        let mut found = BTreeMap::new();
        for (dependant, pipeline) in self.built_from(name) {
            if **dependant == *name {
                continue;
            }
            let mut stale = Vec::new();
            for (partition, row) in pipeline.partitions.iter() {
                if let Some(build) = &row.build
                    && search.is_stale_through(build, name)
                {
                    stale.push(partition);
                }
            }
            found.insert(dependant.clone(), stale);
        }
        found
    }
}

impl<'a> StalenessSearch<'a> {
    fn is_stale_through(&mut self, build: &'a Build, upstream: &str) -> bool {
        self.sources(build)
            .iter()
            .filter(|source| source.pipeline == upstream)
            .any(|source| source.is_newer_than(build) || self.search(source))
    }

    /// Whether a partition is stale. This keeps its own stack, because a pipeline that depends on
    /// its previous partition forms a chain of any length. The search ends, because it only moves
    /// on to builds that had ended when the one before them on the stack started.
    fn search(&mut self, start: &Built<'a>) -> bool {
        let mut stack = vec![start.clone()];
        while let Some(built) = stack.pop() {
            if self.known(&built).is_some() {
                continue;
            }
            let mut sources = self.sources(built.build);
            let is_outdated = |source: &Built<'a>| {
                source.is_newer_than(built.build) || self.known(source) == Some(true)
            };
            let is_stale = built.build.flaw.is_some()
                || built.row.objects_changed > Some(built.build.started.stamp)
                || sources.iter().any(is_outdated);

            sources.retain(|source| self.known(source).is_none());
            if is_stale || sources.is_empty() {
                self.is_stale
                    .insert((built.pipeline, built.partition), is_stale);
            } else {
                // Come back to this partition once the answers for its sources are known.
                stack.push(built);
                stack.extend(sources);
            }
        }
        self.known(start) == Some(true)
    }

    fn known(&self, built: &Built<'a>) -> Option<bool> {
        let key = (built.pipeline, built.partition.clone());
        self.is_stale.get(&key).copied()
    }

    /// The partitions that `build` has read, with the builds that they have now.
    fn sources(&self, build: &'a Build) -> Vec<Built<'a>> {
        let mut sources = Vec::new();
        for Input {
            pipeline,
            partitions,
        } in &build.inputs
        {
            if let Some(partitions) = partitions
                && let Some(upstream) = self.deployments.get(pipeline)
                && upstream.reset <= build.started.stamp
            {
                let rows = upstream.partitions.of_input(partitions);
                sources.extend(rows.filter_map(|(partition, row)| {
                    Some(Built {
                        pipeline,
                        partition,
                        row,
                        build: row.build.as_ref()?,
                    })
                }));
            }
        }
        sources
    }
}

impl Built<'_> {
    fn is_newer_than(&self, dependant: &Build) -> bool {
        self.build.last_change() > dependant.started.stamp
    }
}
