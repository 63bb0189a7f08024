//! Exported runs: another engine, such as Argo, schedules the steps, each in its own process.
//!
//! Each process imports the records of all ended steps, as a retry does, so the coordinator's rules
//! decide what its step sees and whether it runs. It then stores the record of its own step. The
//! last process imports all records and writes the archive.

mod plan;
mod process;
mod records;
mod run;
mod store;

pub use plan::ExportPlan;
pub use run::{ExportedRun, Invocation};
pub use store::ExportStore;
