//! Logs of tasks: output and metrics, kept in shared segments and readable while the task runs.

pub(crate) mod metrics;
pub mod segments;
pub mod tail;

pub use dagmar_storage::log_segments::{LogStream, LogText};
