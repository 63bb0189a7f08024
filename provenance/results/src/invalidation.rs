//! The records of invalidations. A user invalidates a run whose results are bad, and every run that
//! was built from those results becomes stale. Both marks belong to one generation of a run, so a retry
//! can make the run good again.

use std::ops::RangeInclusive;

use bincode::{Decode, Encode};
use dagmar_types::context::{Partition, RunContext};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::RunId;
use dagmar_types::partition::PartitionRange;
use dagmar_types::time::WallTime;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct BuildId {
    pub run: RunId,
    pub generation: u32,
}

impl BuildId {
    pub fn new(run: &RunId, generation: u32) -> BuildId {
        let run = run.clone();
        BuildId { run, generation }
    }

    /// The range of keys that covers every generation of a run.
    pub(super) fn all_of(run: &RunId) -> RangeInclusive<BuildId> {
        BuildId::new(run, 0)..=BuildId::new(run, u32::MAX)
    }
}

/// A build with its pipeline and partition.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct BuildSummary {
    pub id: BuildId,
    pub pipeline: String,
    pub partitions: Option<PartitionRange>,
    /// The partition as people see it, or empty.
    pub partition_name: String,
}

impl BuildSummary {
    pub fn new(run: &RunId, generation: u32, context: &RunContext) -> BuildSummary {
        let partition = context.partition.as_ref();
        BuildSummary {
            id: BuildId::new(run, generation),
            pipeline: context.pipeline().to_owned(),
            partitions: partition.map(Partition::range),
            partition_name: partition.map(Partition::name).unwrap_or_default(),
        }
    }
}

/// A user's statement that the results of a run are wrong.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Invalidation {
    /// The run's latest generation at the time. The earlier ones are invalidated with it.
    pub build: BuildSummary,
    /// When the run's first generation was submitted. Nothing that ended before can have used it.
    pub first_submitted_at: WallTime,
    pub user: String,
    pub reason: String,
    pub at: WallTime,
}

impl Invalidation {
    /// `invalidated by ada: wrong exchange rates`
    pub fn describe(&self) -> String {
        format!("invalidated by {}: {}", self.user, self.reason)
    }

    /// The error for an attempt to use the results of the run.
    pub fn error(&self) -> Error {
        let run = &self.build.id.run;
        Error::new(Code::Invalidated, format!("{run} was {}", self.describe())).with_help(format!(
            "dagmar retry {run}    computes all of its results again"
        ))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StaleBuild {
    pub build: BuildSummary,
    /// The first invalidated build that it was found to be built from, directly or not.
    pub cause: BuildId,
}
