//! What a result was made from, and the rule that says whether it is stale.
//!
//! A result has a list of sources: its version, the partitions that it has read, and so on. A run
//! that reads an *exact result*, such as the target of an alias, inherits the sources of that
//! result. So [`stale_reason`] needs only the list and the present records of the pipelines, for a
//! partition, an alias and an archived run alike.

use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_types::collections::SortedSet;
use dagmar_types::partition::{PartitionId, PartitionRange};

use super::build::{Build, Input, InputFlaw, InputKeys, InputPartitions, Stamp};
use super::partition_rows::PartitionRow;
use super::pipeline::DeployedPipeline;
use super::table::{Deployments, PipelinesByName};

/// A run that inherits more sources than this keeps only one range for each pipeline.
const EXACT_SOURCES_MAX: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct BuildSource {
    /// The reference or the pipeline whose result had this source. None unless it is inherited.
    pub(crate) through: Option<Arc<str>>,
    pub(crate) pipeline: Arc<str>,
    pub(crate) part: SourcePart,
    /// The result has not seen any later change.
    pub(crate) seen: Stamp,
}

/// What a result has used of a pipeline.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum SourcePart {
    Version(u32),
    Partitions(PartitionUse, InputPartitions),
    Flaw(InputFlaw),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum PartitionUse {
    /// It has read their data.
    Input,
    /// Its pipeline has come to depend on them. It counts as having read those that were built.
    AddedInput,
    /// Nobody knows which of them it has read, so only their later builds matter: it is adopted, or
    /// their pipeline has been reset since.
    AssumedInput,
    /// Its child runs have built them.
    Child,
    /// It has read their objects in a bucket.
    Objects,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StaleReason {
    /// This version has run steps of it, and was rolled back.
    RolledBack {
        version: u32,
    },
    /// A build of this input has started, ended or been invalidated since.
    InputChanged {
        pipeline: Arc<str>,
        partition: PartitionId,
    },
    /// It was made without this partition's data, which has been adopted since, or is required now.
    InputNotRead {
        pipeline: Arc<str>,
        partition: PartitionId,
    },
    InputStale {
        pipeline: Arc<str>,
        partition: PartitionId,
    },
    ObjectChanged,
    Flaw(InputFlaw),
    /// A partition that a child run has built has another revision now.
    ChildChanged {
        pipeline: Arc<str>,
        partition: PartitionId,
    },
    /// An exact result that it has read is stale, because of a source in `pipeline`.
    Inherited {
        through: Arc<str>,
        pipeline: Arc<str>,
        cause: Box<StaleReason>,
    },
}

/// Finds a partition among some of a pipeline whose latest build has a [`stale_reason`].
pub type FindStale<'a> = &'a mut dyn FnMut(&Arc<str>, &InputPartitions) -> Option<PartitionId>;

/// Why a result with these sources is out of date. The reasons that decide whether `refresh` may
/// rebuild it are named in preference to the others.
pub fn stale_reason(
    sources: impl IntoIterator<Item = BuildSource>,
    pipelines: &PipelinesByName,
    find_stale: FindStale<'_>,
) -> Option<StaleReason> {
    let mut first = None;
    for source in sources {
        let mut reason = source.change(pipelines);
        if reason.is_none() && first.is_none() {
            reason = source.stale_partition(pipelines, find_stale);
        }
        match (reason, source.through) {
            (None, _) => {}
            (Some(cause), Some(through)) => {
                first.get_or_insert(StaleReason::Inherited {
                    through,
                    pipeline: source.pipeline,
                    cause: Box::new(cause),
                });
            }
            (
                Some(
                    reason @ (StaleReason::RolledBack { .. }
                    | StaleReason::ObjectChanged
                    | StaleReason::InputChanged { .. }),
                ),
                None,
            ) => return Some(reason),
            (Some(reason), None) => {
                first.get_or_insert(reason);
            }
        }
    }
    first
}

impl BuildSource {
    pub fn new(pipeline: &Arc<str>, part: SourcePart, seen: Stamp) -> Self {
        BuildSource {
            through: None,
            pipeline: pipeline.clone(),
            part,
            seen,
        }
    }

    /// The same source, for a run that reads its result through a reference or a pipeline.
    pub fn inherited_through(self, name: &str) -> Self {
        BuildSource {
            through: Some(name.into()),
            ..self
        }
    }

    /// Its partitions, if it has any.
    pub fn to_input(&self) -> Option<Input> {
        let SourcePart::Partitions(_, partitions) = &self.part else {
            return None;
        };
        Some(Input {
            pipeline: self.pipeline.clone(),
            partitions: Some(partitions.clone()),
        })
    }

    /// None if the pipeline was removed or reset since, so that the same numbers would stand for
    /// other versions or partitions.
    fn pipeline_in<'a>(&self, pipelines: &'a PipelinesByName) -> Option<&'a DeployedPipeline> {
        let pipeline = pipelines.get(&self.pipeline)?;
        let numbered_since = match self.part {
            SourcePart::Version(_) => pipeline.first_activated,
            SourcePart::Partitions(..) | SourcePart::Flaw(_) => pipeline.reset,
        };
        (numbered_since <= self.seen).then_some(&**pipeline)
    }

    /// What has happened to the source itself, whatever has happened further upstream.
    pub(super) fn change(&self, pipelines: &PipelinesByName) -> Option<StaleReason> {
        let deployed = self.pipeline_in(pipelines);
        match &self.part {
            SourcePart::Version(version) => {
                let is_rolled_back = deployed?.is_rolled_back(*version);
                is_rolled_back.then_some(StaleReason::RolledBack { version: *version })
            }
            SourcePart::Partitions(usage, partitions) => {
                let deployed = deployed?;
                let mut rows = deployed.partitions.changed_among(partitions, self.seen);
                rows.find_map(|(partition, row)| self.change_of_row(*usage, partition, row))
                    .or_else(|| self.change_of_adoptions(*usage, partitions, deployed))
                    .or_else(|| self.unbuilt_input(*usage, partitions, deployed))
            }
            SourcePart::Flaw(flaw) => {
                // An input that was not ready allows a rebuild once anything has happened to it.
                if let InputFlaw::NotReady {
                    partition: Some(partition),
                    ..
                } = flaw
                    && let Some(latest) = deployed.and_then(|own| own.partitions.build(partition))
                    && latest.last_change() > self.seen
                {
                    return Some(StaleReason::InputChanged {
                        pipeline: self.pipeline.clone(),
                        partition: partition.clone(),
                    });
                }
                Some(StaleReason::Flaw(flaw.clone()))
            }
        }
    }

    fn change_of_adoptions(
        &self,
        usage: PartitionUse,
        partitions: &InputPartitions,
        deployed: &DeployedPipeline,
    ) -> Option<StaleReason> {
        let adoptions = &deployed.adoptions;
        let rows = &deployed.partitions;
        let adopted = match usage {
            PartitionUse::Input | PartitionUse::AddedInput | PartitionUse::Child => {
                adoptions.first_adopted(partitions, rows, self.seen)
            }
            PartitionUse::AssumedInput => adoptions.first_replaced(partitions, rows, self.seen),
            PartitionUse::Objects => return None,
        };
        if let Some(partition) = adopted {
            return Some(StaleReason::InputNotRead {
                pipeline: self.pipeline.clone(),
                partition,
            });
        }

        // What was built on an adoption that is undone is as if it had been built without that input.
        let undone = adoptions.first_undone(partitions, rows, self.seen)?;
        Some(StaleReason::Flaw(InputFlaw::NotReady {
            pipeline: self.pipeline.clone(),
            partition: Some(undone),
        }))
    }

    /// A partition without data that the result needs because of a deploy after its start.
    fn unbuilt_input(
        &self,
        usage: PartitionUse,
        partitions: &InputPartitions,
        deployed: &DeployedPipeline,
    ) -> Option<StaleReason> {
        let mut keys = deployed.keys_of(&partitions.keys);
        match usage {
            PartitionUse::AddedInput => {}
            // The other keys were checked at its start, and can have a million partitions.
            PartitionUse::Input => keys.retain(|key| {
                let expectation = deployed.expectations.of_key(key);
                expectation.is_some_and(|expected| expected.start_changed > self.seen)
            }),
            PartitionUse::AssumedInput | PartitionUse::Child | PartitionUse::Objects => {
                return None;
            }
        }
        let mut needed = keys
            .into_iter()
            .flat_map(|key| deployed.partitions_of_key(key, partitions.numbers()));
        Some(StaleReason::InputNotRead {
            partition: needed.find(|id| partitions.contains(id) && !deployed.has_data(id))?,
            pipeline: self.pipeline.clone(),
        })
    }

    fn change_of_row(
        &self,
        usage: PartitionUse,
        partition: PartitionId,
        row: &PartitionRow,
    ) -> Option<StaleReason> {
        let pipeline = self.pipeline.clone();
        match usage {
            PartitionUse::Input | PartitionUse::AddedInput | PartitionUse::AssumedInput => {
                let has_changed = row.build.as_ref()?.has_new_data_since(self.seen);
                has_changed.then_some(StaleReason::InputChanged {
                    pipeline,
                    partition,
                })
            }
            PartitionUse::Child => {
                let has_changed = row.build.as_ref()?.replaces_revision(self.seen);
                has_changed.then_some(StaleReason::ChildChanged {
                    pipeline,
                    partition,
                })
            }
            PartitionUse::Objects => {
                (row.objects_changed > Some(self.seen)).then_some(StaleReason::ObjectChanged)
            }
        }
    }

    fn stale_partition(
        &self,
        pipelines: &PipelinesByName,
        find_stale: FindStale<'_>,
    ) -> Option<StaleReason> {
        let SourcePart::Partitions(usage, partitions) = &self.part else {
            return None;
        };
        if *usage == PartitionUse::Objects {
            return None;
        }
        self.pipeline_in(pipelines)?;
        Some(StaleReason::InputStale {
            partition: find_stale(&self.pipeline, partitions)?,
            pipeline: self.pipeline.clone(),
        })
    }

    /// Whether it makes a result stale, or still could.
    fn can_matter(&self, pipelines: &PipelinesByName) -> bool {
        let deployed = self.pipeline_in(pipelines);
        match self.part {
            SourcePart::Version(version) => deployed.is_some_and(|pipeline| {
                pipeline.versions.contains_key(&version) || pipeline.is_rolled_back(version)
            }),
            SourcePart::Partitions(..) => deployed.is_some(),
            SourcePart::Flaw(_) => true,
        }
    }

    /// Extends this source so that it covers the `next` one in order, and returns whether it could.
    /// Unless `is_exact`, it may then cover more than both, which errs towards stale.
    fn absorb(&mut self, next: &BuildSource, is_exact: bool) -> bool {
        if self.through != next.through || self.pipeline != next.pipeline {
            return false;
        }
        match (&mut self.part, &next.part) {
            (SourcePart::Version(own), SourcePart::Version(other)) if *own == *other => {}
            (SourcePart::Flaw(_), SourcePart::Flaw(_)) => return true,
            (SourcePart::Partitions(usage, own), SourcePart::Partitions(other_usage, other)) => {
                let has_keys =
                    |partitions: &InputPartitions| partitions.keys != InputKeys::One(None);
                let is_alike = *usage == *other_usage && has_keys(own) == has_keys(other);
                let is_continuation = own.keys == other.keys
                    && other.first <= own.last.next()
                    && self.seen == next.seen;
                if !is_alike || (is_exact && !is_continuation) {
                    return false;
                }
                if own.keys != other.keys {
                    own.keys = InputKeys::All;
                }
                own.first = own.first.min(other.first);
                own.last = own.last.max(other.last);
            }
            _ => return false,
        }
        self.seen = self.seen.min(next.seen);
        true
    }
}

impl Build {
    /// The recorded sources of this build of the pipeline `name`.
    pub fn sources(&self, name: &Arc<str>, partition: Option<&PartitionId>) -> Vec<BuildSource> {
        self.sources_of_range(name, partition.cloned().map(PartitionRange::from))
    }

    pub(super) fn sources_of_range(
        &self,
        name: &Arc<str>,
        partitions: Option<PartitionRange>,
    ) -> Vec<BuildSource> {
        let seen = self.started.stamp;
        let versions = self.versions().map(SourcePart::Version);
        let mut sources = Vec::from_iter(versions.map(|part| BuildSource::new(name, part, seen)));
        if let Some(own) = partitions {
            let objects = SourcePart::Partitions(PartitionUse::Objects, own.into());
            sources.push(BuildSource::new(name, objects, seen));
        }
        if let Some(flaw) = self.flaw.as_deref() {
            let pipeline = match flaw {
                InputFlaw::NotReady { pipeline, .. } | InputFlaw::Forgotten { pipeline } => {
                    pipeline
                }
                InputFlaw::Invalidated { .. } | InputFlaw::Overwritten { .. } => name,
            };
            let flaw = SourcePart::Flaw(flaw.clone());
            sources.push(BuildSource::new(pipeline, flaw, seen));
        }
        sources.extend(self.inputs.iter().filter_map(|input| input.to_source(seen)));
        sources.extend(self.children.iter().map(|child| child.to_source()));
        sources.extend(self.inherited.iter().cloned());
        sources
    }
}

impl Input {
    /// None if it has no partitions. A run inherits the sources of such an input instead.
    pub fn to_source(&self, seen: Stamp) -> Option<BuildSource> {
        let part = SourcePart::Partitions(PartitionUse::Input, self.partitions.clone()?);
        Some(BuildSource::new(&self.pipeline, part, seen))
    }
}

impl Deployments {
    /// Shortens a list of inherited sources, so that it does not grow along a chain of runs that each
    /// read the one before, such as those with a watermark.
    pub(crate) fn compact(&self, mut sources: Vec<BuildSource>) -> Vec<BuildSource> {
        let pipelines = &self.rows.pipelines;
        sources.retain(|source| source.can_matter(pipelines));
        // What has not changed until now might as well have been read now. That lets ranges join.
        for source in &mut sources {
            if source.change(pipelines).is_none() {
                source.seen = self.stamp();
            }
        }

        let mut sources = Vec::from_iter(SortedSet::from_iter(sources));
        sources.dedup_by(|next, kept| kept.absorb(next, true));
        if sources.len() > EXACT_SOURCES_MAX {
            sources.dedup_by(|next, kept| kept.absorb(next, false));
        }
        sources
    }
}
