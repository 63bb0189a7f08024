//! Threads that work beside the state machine: conditions, child runs, watched buckets, sinks.

pub mod child_runs;
pub mod condition_evaluator;
pub mod leader_tasks;
pub mod object_poller;
pub(crate) mod run_results;
pub mod run_sinks;

use std::io;

use dagmar_common::error::{Code, Error};

pub(crate) fn spawn_error(error: &io::Error) -> Error {
    Error::new(Code::Busy, "cannot start threads")
        .with_detail(error.to_string())
        .with_help("stop other processes of this user, or raise `ulimit -u`")
}
