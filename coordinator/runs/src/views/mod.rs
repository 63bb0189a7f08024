//! The views of one run that the command line and the web UI show: its diagram, failures, items
//! and metrics.
//!
//! Each is computed in one pass over the run log, so the same code serves live and ended runs.
//! Start at [`ArchivedRuns`], which answers all queries of an ended run from its archive.

mod archived_runs;
pub mod diagram;
pub mod explain;
pub mod failures;
pub mod items;
pub mod metrics;
pub mod running_steps;
pub mod watch_replay;

pub use archived_runs::ArchivedRuns;
