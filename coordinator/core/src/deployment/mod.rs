//! Deployed pipelines: their versions, the events that make runs due, and the admission of runs.
//!
//! An event enters the state once and becomes a [`DueRun`] with a ticket. The leader submits the
//! stored version with that ticket, and `apply` removes the ticket as it creates the run. So each
//! event starts one run, whichever leader is lost in between.
//!
//! Only `planner` and `ObjectPattern` use a calendar. They run in the leader, outside `apply`.

mod backfill;
mod change;
mod objects;
mod pipeline;
mod planner;
mod restore;
mod table;

pub use backfill::{Backfill, BackfillFilter, BackfillPlan, BackfillState};
pub use change::{
    Activation, MissedTimes, NewVersion, PipelineChange, PipelineRefusal, ScheduleTick,
};
pub use objects::{NewObject, ObjectBatch, ObjectId, ObjectPattern, ObjectWatch};
pub(crate) use pipeline::{AdmittedRun, TriggerEvent};
pub use pipeline::{
    Condition, DeployedPipeline, DueRun, LatestResults, LatestSuccess, MetConditions, MetObject,
    PartitionRow, PipelineRun, PipelineVersion, UnassignedSuccess,
};
pub use planner::{Launch, ON_TIME, TriggerWork};
pub use restore::HandledEvent;
pub(crate) use table::DeploymentRows;
pub use table::{Deployments, Templates};
