//! Archives of ended runs, and every operation on runs. No terminal, no transport.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod archive;
mod archived_runs;
mod backend;
pub mod blobs;
pub mod explain;
mod history;
pub mod images;
pub mod index;
mod lifecycle;
pub mod logs;
pub mod missed;
pub mod paging;
mod resolve;
pub mod retry;
mod service;
pub mod snapshots;
#[cfg(test)]
mod testing;

pub use archived_runs::ArchivedRuns;
pub use backend::{Backend, ImportedSteps, Launch, Recovery};
pub use history::{History, forget};
pub use service::Runs;
