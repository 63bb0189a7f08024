//! What a cluster keeps outside its replicated state.
//!
//! Each namespace has a [`history`] of its finished runs, and [`blobs`] with their files. The output
//! of steps waits in [`worker_logs`] until the history has it.

pub mod blobs;
pub mod history;
pub mod run_records;
pub mod worker_logs;
