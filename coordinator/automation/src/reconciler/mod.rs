//! The status of partitions, which the leader derives from the deployed settings, the recorded
//! builds and the time.
//!
//! Nothing here is replicated, and `apply` uses none of it, so this code may use calendars. Start
//! with `rules`, the pure function for one partition. The [`Reconciler`] evaluates it wherever
//! something has changed. `launches` and `findings` turn the results into runs and alerts.

mod adoption_plan;
mod backfill_plan;
mod backfill_work;
mod facts;
mod findings;
mod input_budget;
mod launches;
mod partition_status;
mod reasons;
mod references;
mod repairs;
mod required_sources;
mod rules;
mod selection;
mod staleness;
mod state;
mod summary;

pub use adoption_plan::AdoptionPreview;
pub use backfill_plan::BackfillPreview;

pub use partition_status::{
    MissingReason, MissingResult, Obstacle, PartitionState, PartitionStatus, RefreshDelay,
    StaleReason, UpstreamState,
};
pub use rules::Rules;
pub use selection::{SelectedKeys, partitions_in};
pub use state::Reconciler;
pub use summary::{PartitionCounts, PartitionSpan};
