//! Exported runs: another engine, such as Argo, schedules the steps, each in its own process.
//!
//! The first process makes the run's submission from the plan of the export.
//! Each later one imports the records of all ended steps, as a retry does, so the same rules
//! decide what its step sees and whether it runs. It then stores the record of its own step. The
//! last process imports all records, writes the archive, and delivers it.

mod backoff;
mod end;
mod inputs;
mod plan;
mod process;
mod records;
mod run;
mod start;
mod store;
mod submission;
mod user;

pub use backoff::Backoff;
pub use end::ExportedEnd;
pub use inputs::{GivenInputs, parse_inputs};
pub use plan::ExportPlan;
pub use run::{ExportedRun, Invocation};
pub use store::ExportStore;
