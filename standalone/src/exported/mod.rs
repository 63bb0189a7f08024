//! Exported runs: another engine, such as Argo, orders the steps, and each runs in a process of its
//! own.
//!
//! Such a process takes over the records of all steps that have ended, as a retry does, so the
//! rules of the coordinator decide what its step sees and whether it runs. Then it stores the
//! record of its own step. The last process takes over all records, and writes the archive.

mod depot;
mod part;
mod plan;
mod records;

pub use depot::Depot;
pub use part::Part;
pub use plan::Plan;
pub use records::{Records, StepRecord, claim_name, has_begun, note_begun};
