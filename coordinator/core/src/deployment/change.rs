//! The commands that change a deployed pipeline, and the reasons for refusing them.

use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_common::encoding;
use dagmar_common::graph::PipelineSettings;
use dagmar_common::ids::RequestId;
use dagmar_common::namespace::Namespace;
use dagmar_common::partition::PartitionNo;
use dagmar_common::time::WallTime;

use super::{BackfillPlan, BackfillState, ObjectBatch, ObjectWatch, PipelineVersion};
use crate::command::Command;

/// Variants are stored by their position, so new ones go at the end.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[expect(clippy::large_enum_variant, reason = "a command holds it in a box")]
pub enum PipelineChange {
    /// Makes a version current. The first one creates the pipeline.
    Activate(Activation),
    /// `by` is the user who pauses the pipeline; None resumes it.
    Pause {
        by: Option<String>,
    },
    Remove,
    Tick(ScheduleTick),
    /// Names the partition for which an [`UnassignedSuccess`](super::UnassignedSuccess) counts.
    Assign {
        success: u64,
        partition: PartitionNo,
    },
    /// Gives up a due run that can never start.
    Abandon {
        ticket: u64,
    },
    CreateBackfill {
        request: RequestId,
        plan: BackfillPlan,
    },
    UpdateBackfill {
        id: u64,
        state: BackfillState,
    },
    Objects(ObjectBatch),
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Activation {
    pub request: RequestId,
    /// The version that the proposer has compared with; None for a new pipeline.
    pub replaces: Option<u32>,
    pub version: NewVersion,
    pub description: String,
    pub settings: PipelineSettings,
    /// The pipelines that its steps start.
    pub children: Vec<String>,
    /// The first time of the schedule from now on. Ignored if the schedule has not changed.
    pub next_time: Option<WallTime>,
    /// The objects that exist below the watched URL. Ignored if the URL has not changed.
    pub objects: Option<ObjectWatch>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum NewVersion {
    /// `apply` sets its number and its time.
    Deployed(PipelineVersion),
    RolledBack(u32),
}

/// Handles the times of a schedule up to `until`. It is dropped unless the schedule is still as the
/// proposer saw it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ScheduleTick {
    pub version: u32,
    /// The pipeline's `next_time` as the proposer saw it.
    pub previous_next_time: Option<WallTime>,
    /// The times that get a run, each with the last partition that was complete then.
    pub times: Vec<(WallTime, Option<PartitionNo>)>,
    pub missed: Option<MissedTimes>,
    pub until: WallTime,
    pub next_time: Option<WallTime>,
}

/// Scheduled times that are too old to get a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MissedTimes {
    pub first: WallTime,
    /// A lower bound after a very long outage.
    pub count: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum PipelineRefusal {
    NotFound,
    /// Another version became current meanwhile.
    ConcurrentChange,
    NoSuchVersion(u32),
    /// Each of these pipelines would start the next, and the last is the first.
    Cycle(Vec<String>),
    /// A success of `upstream` would have to count for a partition of another length.
    PeriodMismatch {
        upstream: String,
        downstream: String,
    },
    /// The period of the partitions cannot change while runs or backfills are pending.
    PeriodInUse,
    NoSuchBackfill(u64),
    BackfillEnded(u64),
    /// The ticket of a submission is gone, or it is not its turn.
    NotDue,
}

impl PipelineChange {
    pub fn into_command(self, namespace: Namespace, name: impl Into<Arc<str>>) -> Command {
        Command::Pipeline {
            namespace,
            name: name.into(),
            change: Box::new(self),
        }
    }

    /// The id of a change that must not be applied twice.
    pub(crate) fn request(&self) -> Option<RequestId> {
        match self {
            PipelineChange::Activate(Activation { request, .. })
            | PipelineChange::CreateBackfill { request, .. } => Some(*request),
            _ => None,
        }
    }

    pub(crate) fn encoded_size(&self) -> usize {
        let mut bytes = Vec::new();
        encoding::encode_into(self, &mut bytes);
        bytes.len()
    }
}
