//! The record of a build: which run has made some data, and from what.
//!
//! A build is one generation of a run, and its inputs are fixed when it leaves the queue. The
//! record does not name the upstream builds one by one. It has ranges of partitions and the
//! [`Stamp`] of that moment: whatever has a later stamp in those ranges is something that the build
//! has not seen.

use std::ops::RangeInclusive;
use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_run_log::RunStatus;
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::partition::{
    PartitionId, PartitionKey, PartitionNo, PartitionRange, Partitioning,
};
use dagmar_types::time::WallTime;

use super::moved_references::UsedReference;
use super::sources::{BuildSource, PartitionUse, SourcePart};

/// The number of a change to the pipelines of a namespace. Stamps order events without a clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Stamp(pub u64);

/// When something has happened. Use the stamp to compare it with another event, and the time to
/// compare it with a calendar.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Moment {
    pub(crate) stamp: Stamp,
    pub time: WallTime,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Build {
    pub run: RunId,
    /// Tells the run from others with its id.
    pub uid: Arc<str>,
    pub generation: u32,
    pub version: u32,
    /// The other versions from whose generations it keeps steps.
    pub(crate) kept_versions: Box<[u32]>,
    pub status: RunStatus,
    /// When it left the queue.
    pub started: Moment,
    /// When the first generation of its run started, whose steps it may have kept.
    pub(crate) first_started: Stamp,
    pub(crate) ended: Option<Moment>,
    /// When a user marked its results as bad.
    pub invalidated: Option<Stamp>,
    /// Whether its run has been removed, and with it its result.
    pub is_removed: bool,
    pub(crate) inputs: Box<[Input]>,
    pub flaw: Option<Box<InputFlaw>>,
    /// Identifies its data for the parents of the partition. It is the stamp of its start, unless it
    /// only repeats the build before it, as a child or to recover a result.
    pub(crate) revision: Stamp,
    /// The hash of all that its steps have returned and stored, once it has succeeded.
    pub(crate) result: Option<Digest>,
    pub(crate) children: Box<[ChildBuild]>,
    /// The sources of the exact results that it has read.
    pub(crate) inherited: Box<[BuildSource]>,
    pub(crate) references: Box<[UsedReference]>,
}

/// A partition that a build has had built by a child run, directly or not.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct ChildBuild {
    pub(crate) pipeline: Arc<str>,
    pub(crate) partition: PartitionId,
    pub(crate) revision: Stamp,
}

/// What a build reads from one pipeline, which may be its own.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Input {
    pub pipeline: Arc<str>,
    /// None if that pipeline has no partitions, or is not deployed.
    pub partitions: Option<InputPartitions>,
}

/// The partitions that a pipeline has in the periods from `first` to `last`, for some keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct InputPartitions {
    /// These come first, so that sorting brings together the ranges that can be joined.
    pub keys: InputKeys,
    pub(crate) first: PartitionNo,
    pub last: PartitionNo,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum InputKeys {
    /// None if the pipeline has no keys.
    One(Option<PartitionKey>),
    /// This includes keys that are added later, so their first builds make the reader stale.
    All,
}

/// A reason why a build is stale that the present records of its inputs need not show.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum InputFlaw {
    /// Somebody started the build although this input was not built, was running or had failed. Or a
    /// child run has repeated the input while the build was running.
    NotReady {
        pipeline: Arc<str>,
        partition: Option<PartitionId>,
    },
    /// An input had changed or was stale when the records of its pipeline were removed or reset.
    Forgotten { pipeline: Arc<str> },
    /// It was built, directly or not, from this run, which a user has invalidated.
    Invalidated { run: RunId },
    /// This reproduction of a replaced run has written to its partition since.
    Overwritten { run: RunId },
}

/// The inputs of a run, as the leader has worked them out with the calendars.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct InputPlan {
    /// The latest change that the leader had seen.
    pub seen: Stamp,
    pub inputs: Vec<Input>,
    /// For a run of several periods, the part of `inputs` that each of them reads.
    pub period_inputs: Vec<Vec<Input>>,
}

impl Build {
    /// The versions that have run its steps.
    pub fn versions(&self) -> impl Iterator<Item = u32> {
        std::iter::once(self.version).chain(self.kept_versions.iter().copied())
    }

    /// Whether others may build on it. It may still be stale.
    pub fn has_succeeded(&self) -> bool {
        self.status == RunStatus::Succeeded && self.invalidated.is_none()
    }

    /// When it started, ended or was invalidated, whichever came last.
    pub fn last_change(&self) -> Stamp {
        let progress = self.ended.unwrap_or(self.started).stamp;
        self.invalidated
            .map_or(progress, |invalidated| invalidated.max(progress))
    }

    /// Puts this build into `latest`, unless that holds one that started later.
    pub(super) fn replace_earlier(self, latest: &mut Option<Build>) {
        match latest {
            Some(known) if known.started.stamp > self.started.stamp => {}
            // It is the same build. Keep what has been found out about it since its start.
            Some(known) if known.started.stamp == self.started.stamp => {
                known.status = self.status;
                known.ended = self.ended;
                known.revision = self.revision;
                known.result = self.result;
                known.children = self.children;
                known.inherited = self.inherited;
                known.references = self.references;
                known.invalidated = known.invalidated.or(self.invalidated);
                known.is_removed |= self.is_removed;
                known.flaw = known.flaw.take().or(self.flaw);
            }
            _ => *latest = Some(self),
        }
    }
}

impl ChildBuild {
    pub fn to_input(&self) -> Input {
        Input {
            pipeline: self.pipeline.clone(),
            partitions: Some(InputPartitions::single(self.partition.clone())),
        }
    }

    pub(crate) fn to_source(&self) -> BuildSource {
        let partitions = InputPartitions::single(self.partition.clone());
        let part = SourcePart::Partitions(PartitionUse::Child, partitions);
        BuildSource::new(&self.pipeline, part, self.revision)
    }
}

impl InputKeys {
    /// The keys of a pipeline that go with the `key` of a partition upstream or downstream of it.
    pub fn matching(partitioning: &Partitioning, key: Option<&PartitionKey>) -> Self {
        match (&partitioning.dimension, key) {
            (None, _) => InputKeys::One(None),
            (Some(_), Some(key)) => InputKeys::One(Some(key.clone())),
            (Some(_), None) => InputKeys::All,
        }
    }
}

impl InputPartitions {
    pub fn new(numbers: RangeInclusive<PartitionNo>, keys: InputKeys) -> Self {
        let (first, last) = numbers.into_inner();
        InputPartitions { first, last, keys }
    }

    pub fn single(partition: PartitionId) -> Self {
        PartitionRange::from(partition).into()
    }

    pub fn numbers(&self) -> RangeInclusive<PartitionNo> {
        self.first..=self.last
    }

    /// The inverse of [`Self::single`].
    pub fn to_single(&self) -> Option<PartitionId> {
        match &self.keys {
            InputKeys::One(key) if self.first == self.last => Some(PartitionId {
                number: self.first,
                key: key.clone(),
            }),
            _ => None,
        }
    }

    pub fn contains(&self, id: &PartitionId) -> bool {
        let has_key = match &self.keys {
            InputKeys::One(key) => *key == id.key,
            InputKeys::All => id.key.is_some(),
        };
        has_key && self.numbers().contains(&id.number)
    }
}

impl From<PartitionRange> for InputPartitions {
    fn from(range: PartitionRange) -> Self {
        InputPartitions::new(range.numbers(), InputKeys::One(range.key))
    }
}
