//! Logs of tasks: stdout and stderr, kept in shared segments and readable while the task runs.

pub mod segments;
pub mod tail;

pub use dagmar_storage::log_segments::{LogStream, LogText};
