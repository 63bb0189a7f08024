//! Read-only queries over one run. Start with [`NodeRecords`], which produces its run log.

mod added_frame_records;
mod approval;
mod binding;
mod call_outcome;
mod decision;
mod end_reason;
mod inputs;
mod occurrence;
mod order;
mod preceding_steps;
mod process_setup;
mod progress;
mod records;
mod resident_work;
mod running;
mod step_location;
mod step_progress;
mod waits;

pub use decision::{DecisionKind, DecisionRequest};
pub use records::{ClusterTables, FrameLocation, NodeRecords};
pub use running::RunningTrials;
pub use step_location::StepLocation;
pub use waits::ChildRequest;
