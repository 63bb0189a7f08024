//! Archives of ended runs, and every operation on runs. No terminal, no transport.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod archive;
mod archived_runs;
pub mod blobs;
pub mod destinations;
pub mod explain;
mod history;
pub mod images;
pub mod index;
pub mod logs;
pub mod missed;
pub mod notify;
pub mod paging;
pub mod retry;
pub mod snapshots;
pub mod tables;
#[cfg(test)]
mod testing;
pub mod traces;
pub mod track;

pub use archived_runs::ArchivedRuns;
pub use history::{History, forget};
