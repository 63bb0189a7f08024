//! Archives of ended runs, and every operation on runs. No terminal, no transport.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod archive;
mod archived_runs;
mod backend;
pub mod blobs;
pub mod diff;
pub mod explain;
pub mod gc;
mod history;
pub mod images;
pub mod index;
pub mod inputs;
mod lifecycle;
mod lineage;
pub mod logs;
mod metrics;
pub mod missed;
pub mod paging;
pub mod remove;
mod resolve;
mod retention;
pub mod retry;
mod run_log_json;
mod service;
pub mod snapshots;
mod steps;
#[cfg(test)]
mod testing;

pub use archived_runs::ArchivedRuns;
pub use backend::{Backend, ImportedSteps, Launch, Recovery};
pub use blobs::BlobSource;
pub use history::{History, forget};
pub use retention::{Footprint, Retention};
pub use service::Runs;
