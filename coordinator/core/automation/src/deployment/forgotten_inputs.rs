//! Keeps stale builds stale when the pipeline from which they were built is removed or reset.
//!
//! Staleness is derived by comparing a build with the records of its inputs. Without those records
//! the build would look current again. So this is the one case in which staleness is written down.

use std::sync::Arc;

use dagmar_common::collections::{SortedMap, SortedSet};
use dagmar_common::partition::PartitionId;

use super::build::{Build, ChildBuild, Input, InputFlaw};
use super::partition_rows::PartitionRow;
use super::table::Deployments;

/// A partition with its latest build.
#[derive(Clone)]
struct BuiltPartition<'a> {
    pipeline: &'a str,
    partition: PartitionId,
    row: &'a PartitionRow,
    build: &'a Build,
}

/// Follows inputs upstream, and remembers which partitions it has found to be stale or current.
struct StalenessSearch<'a> {
    deployments: &'a Deployments,
    is_stale: SortedMap<(&'a str, PartitionId), bool>,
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
    fn stale_because_of(&self, name: &str) -> SortedMap<Arc<str>, Vec<PartitionId>> {
        let mut search = StalenessSearch {
            deployments: self,
            is_stale: SortedMap::new(),
        };
        let mut found = SortedMap::new();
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
        let mut children = build.children.iter();
        if children.any(|child| *child.pipeline == *upstream && self.is_child_outdated(child)) {
            return true;
        }
        self.sources(build)
            .iter()
            .filter(|source| source.pipeline == upstream)
            .any(|source| source.is_newer_than(build) || self.search(source))
    }

    fn is_child_outdated(&mut self, child: &'a ChildBuild) -> bool {
        let mut sources = Vec::new();
        self.has_child_changed(child, &mut sources)
            || sources.iter().any(|source| self.search(source))
    }

    /// Whether a partition is stale. This keeps its own stack, because a pipeline that depends on
    /// its previous partition forms a chain of any length.
    fn search(&mut self, start: &BuiltPartition<'a>) -> bool {
        let mut stack = vec![start.clone()];
        let mut visited = SortedSet::new();
        while let Some(built) = stack.pop() {
            if self.known(&built).is_some() {
                continue;
            }

            let mut sources = Vec::new();
            let mut children = built.build.children.iter();
            let is_stale = self.has_input_changed(&built, &mut sources)
                || children.any(|child| self.has_child_changed(child, &mut sources))
                || sources
                    .iter()
                    .any(|source| self.known(source) == Some(true));

            let is_first_visit = visited.insert((built.pipeline, built.partition.clone()));
            if is_first_visit && !is_stale {
                // Come back to this partition once the answers for its sources are known.
                sources.retain(|source| self.known(source).is_none());
                stack.push(built);
                stack.extend(sources);
            } else {
                self.is_stale
                    .insert((built.pipeline, built.partition), is_stale);
            }
        }
        self.known(start) == Some(true)
    }

    /// Looks only at direct inputs, and adds them to `sources`.
    fn has_input_changed(
        &self,
        built: &BuiltPartition<'a>,
        sources: &mut Vec<BuiltPartition<'a>>,
    ) -> bool {
        let own = self.sources(built.build);
        let has_newer_source = own.iter().any(|source| source.is_newer_than(built.build));
        sources.extend(own);
        let is_rolled_back = self
            .deployments
            .get(built.pipeline)
            .and_then(|pipeline| pipeline.first_rolled_back(built.build.versions()))
            .is_some();
        has_newer_source || is_rolled_back || built.has_flaw_or_new_object()
    }

    /// Looks at the child's partition and at its direct inputs, which it adds to `sources`.
    fn has_child_changed(
        &self,
        child: &'a ChildBuild,
        sources: &mut Vec<BuiltPartition<'a>>,
    ) -> bool {
        self.partition_of(child).is_some_and(|built| {
            child.is_outdated_by(built.build) || self.has_input_changed(&built, sources)
        })
    }

    fn partition_of(&self, child: &'a ChildBuild) -> Option<BuiltPartition<'a>> {
        let row = self.deployments.get(&child.pipeline)?.row_of_child(child)?;
        Some(BuiltPartition {
            pipeline: &child.pipeline,
            partition: child.partition.clone(),
            row,
            build: row.build.as_ref()?,
        })
    }

    fn known(&self, built: &BuiltPartition<'a>) -> Option<bool> {
        let key = (built.pipeline, built.partition.clone());
        self.is_stale.get(&key).copied()
    }

    /// The partitions that `build` has read, with the builds that they have now.
    fn sources(&self, build: &'a Build) -> Vec<BuiltPartition<'a>> {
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
                    Some(BuiltPartition {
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

impl BuiltPartition<'_> {
    fn has_flaw_or_new_object(&self) -> bool {
        self.build.flaw.is_some() || self.row.objects_changed > Some(self.build.started.stamp)
    }

    fn is_newer_than(&self, dependant: &Build) -> bool {
        self.build.last_change() > dependant.started.stamp
    }
}
