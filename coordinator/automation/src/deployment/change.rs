//! The commands that change a deployed pipeline, and the reasons for refusing them.
//!
//! A command is prepared outside of `apply`, from a state that may be outdated by the time it is
//! applied. So several commands carry what their sender has seen, and are refused if that has
//! changed.

use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_types::collections::SortedMap;
use dagmar_types::graph::PipelineSettings;
use dagmar_types::ids::{RequestId, RunNo};
use dagmar_types::namespace::Namespace;
use dagmar_types::partition::PartitionNo;
use dagmar_types::time::WallTime;

use super::adoptions::AdoptionChange;
use super::build::InputPlan;
use super::observations::Observation;
use super::release::{Membership, ReleaseOrigin, RolloutState};
use super::removed_runs::RemovedBuild;
use super::{BackfillPlan, BackfillState, ClosedTarget, ObjectBatch, ObjectWatch, PipelineVersion};
use crate::command::AutomationCommand;

/// A change to one pipeline. Variants are stored by their position, so new ones go at the end.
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
    /// Tells a queued run which partitions it reads.
    PlanInputs {
        run: RunNo,
        plan: InputPlan,
    },
    Objects(ObjectBatch),
    Observe(Observation),
    /// The user `by` says that the builds of this rolled-back version are good.
    AdoptVersion {
        version: u32,
        by: String,
    },
    Adopt(AdoptionChange),
    /// The runs of these builds are about to be removed.
    RemoveRuns(Vec<RemovedBuild>),
}

/// Makes a new or an earlier version of a pipeline the current one.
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
    /// Allows another period or time zone, which discards the records of the partitions.
    pub reset: bool,
    /// With partitions: the first period that is not due yet. A new key is expected from there on.
    pub first_expected: Option<PartitionNo>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[expect(clippy::large_enum_variant, reason = "most activations deploy")]
pub enum NewVersion {
    /// `apply` sets its number and its time.
    Deployed(PipelineVersion),
    /// Returns to the version `number`, and marks the later ones as rolled back.
    RolledBack { number: u32 },
}

/// A change to one backfill. Variants are stored by their position, so new ones go at the end.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum BackfillChange {
    Create {
        request: RequestId,
        plan: Box<BackfillPlan>,
    },
    /// Pauses, resumes or cancels a backfill.
    SetState { id: u64, state: BackfillState },
    /// Records the outcomes of partitions for which the backfill starts no run.
    Close { id: u64, targets: Vec<ClosedTarget> },
}

/// Deploys or rolls back a release.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ReleaseChange {
    pub request: RequestId,
    pub action: ReleaseAction,
    /// The number of the next release as the proposer saw it. A release in between may have added
    /// a pipeline that this one would have withdrawn.
    pub next_number: u32,
    /// Includes the pipelines that stay as they are, so that a concurrent change of one is noticed.
    pub updates: SortedMap<Arc<str>, PipelineUpdate>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ReleaseAction {
    Deploy(ReleaseOrigin),
    /// Undoes the release with this number.
    RollBack {
        number: u32,
    },
}

/// What a release or its rollback does to one pipeline.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PipelineUpdate {
    /// What the proposer has compared with; None for a new pipeline.
    pub before: Option<RolloutState>,
    /// None if the version stays.
    pub activation: Option<Activation>,
    pub membership: Membership,
}

/// Handles the times of a schedule up to `until`. It is dropped unless the schedule is still as the
/// proposer saw it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ScheduleTick {
    pub version: u32,
    /// The pipeline's `next_time` as the proposer saw it.
    pub previous_next_time: Option<WallTime>,
    /// The times that get a run.
    pub times: Vec<WallTime>,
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

impl PipelineChange {
    pub fn into_command(
        self,
        namespace: Namespace,
        name: impl Into<Arc<str>>,
    ) -> AutomationCommand {
        AutomationCommand::Pipeline {
            namespace,
            name: name.into(),
            change: Box::new(self),
        }
    }
}

impl BackfillChange {
    pub fn into_command(self, namespace: Namespace) -> AutomationCommand {
        AutomationCommand::Backfill {
            namespace,
            change: self,
        }
    }
}

impl ReleaseChange {
    pub fn into_command(self, namespace: Namespace) -> AutomationCommand {
        AutomationCommand::Release {
            namespace,
            change: Box::new(self),
        }
    }

    /// The new versions, by the names of their pipelines.
    pub fn activations(&self) -> SortedMap<&str, &Activation> {
        self.updates
            .iter()
            .filter_map(|(name, update)| Some((&**name, update.activation.as_ref()?)))
            .collect()
    }
}

impl PipelineUpdate {
    pub fn is_change(&self) -> bool {
        let membership = self.before.map(|before| before.membership);
        self.activation.is_some() || membership != Some(self.membership)
    }
}
