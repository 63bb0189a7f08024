//! Deployed pipelines: their versions, the records of their builds, and the admission of runs.
//!
//! A pipeline without partitions gets one run for each event (`due_runs`). For a pipeline with
//! partitions, the state holds only facts: the latest build and the objects of each partition
//! (`partition_rows`). The leader derives from them what to start, and `apply` checks that they
//! have not changed since (`inputs`).
//!
//! `apply` has no calendar. Whatever needs one here is called by the leader, or by a restore.

mod adoptions;
mod backfill;
mod build;
mod build_record;
mod change;
mod changes_since;
mod child_builds;
mod due_runs;
mod expectations;
mod forgotten_inputs;
mod input_planner;
mod inputs;
mod keys;
mod launch;
mod moved_references;
mod object_pattern;
mod object_watch;
mod objects;
mod observations;
mod partition_rows;
mod pipeline;
mod planner;
mod release;
mod release_check;
mod removed_runs;
mod replaced_runs;
mod restore;
mod rolled_back;
mod size_limits;
mod sources;
mod stamped_ranges;
mod table;

pub use adoptions::{Adoption, AdoptionAction, AdoptionChange, Adoptions, ListedAdoption};
pub use backfill::{
    Backfill, BackfillCounts, BackfillFilter, BackfillPlan, BackfillRequest, BackfillScope,
    BackfillState, BackfillTarget, Backfills, ClosedTarget, PipelineProgress, PipelineTargets,
    TargetOutcome,
};
pub use build::{
    Build, ChildBuild, Input, InputFlaw, InputKeys, InputPartitions, InputPlan, Moment, Stamp,
};
pub use build_record::{
    RecordedSources, is_compared_parameter, open_parameters, parameters_digest,
};
pub use change::{
    Activation, BackfillChange, MissedTimes, NewVersion, PipelineChange, PipelineUpdate,
    ReleaseAction, ReleaseChange, ScheduleTick,
};
pub use changes_since::DeploymentChanges;
pub use child_builds::repeatable_revision;
pub use due_runs::{DueEvent, DueRun};
pub use expectations::{Expectation, Expectations, first_expected, has_conditions};
pub(crate) use forgotten_inputs::RecordLoss;
pub use input_planner::{InputWork, inputs_of};
pub use inputs::SOURCES_MAX;
pub use launch::{BackfillStart, LAUNCHES_MAX, Launch, LaunchTarget, PartitionStart, StepRetry};
pub use moved_references::UsedReference;
pub use object_pattern::ObjectPattern;
pub use object_watch::{ObjectId, ObjectWatch};
pub use objects::{NewObject, ObjectBatch};
pub use observations::{Finding, Observation, Observations};
pub use partition_rows::{PartitionObjects, PartitionRow, PartitionRows};
pub(crate) use pipeline::PIPELINE_FOOTPRINT;
pub use pipeline::{
    AdmittedRun, DeployedPipeline, LatestResults, LatestSuccess, PipelineRun, PipelineVersion,
};
pub use planner::{ON_TIME, TriggerWork};
pub use release::{
    Membership, Release, ReleaseOrigin, Releases, Rollout, RolloutState, Transition,
};
pub use removed_runs::RemovedBuild;
pub use restore::HandledEvent;
pub use rolled_back::RolledBackVersions;
pub use size_limits::{check_initial_size, inputs_per_partition};
pub use sources::{BuildSource, FindStale, PartitionUse, SourcePart, StaleReason, stale_reason};
pub(crate) use table::DeploymentRows;
pub use table::{Deployments, PipelinesByName, Templates};
