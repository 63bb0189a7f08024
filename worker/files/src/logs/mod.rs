//! Logs of tasks: output and metrics, kept in shared segments and readable while the task runs.
//!
//! Start with [`segments`].

pub mod metrics;
pub mod segments;
pub mod tail;
pub mod usage_curve;

pub use dagmar_storage::log_segments::{LogStream, LogText};
