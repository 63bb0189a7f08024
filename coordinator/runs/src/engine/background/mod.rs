//! Background threads for the work that the state machine cannot do itself, because it must be
//! deterministic and has no I/O: evaluating conditions, starting child runs, reading the results of
//! other runs, and sending runs and alerts to outside systems.

pub mod child_runs;
pub mod condition_evaluator;
pub mod leader_tasks;
mod retry_queue;
pub mod run_results;
pub mod run_sinks;

use std::io;

use dagmar_raft_io::handle::NamespaceHandle;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::RunNo;
use dagmar_types::lease::truncate_reason;
use tracing::Span;

/// The span of the leader's work for a live run. It costs a read of the state.
fn run_span(driver: &NamespaceHandle, run: RunNo) -> Span {
    let id = driver
        .monotonic()
        .read(move |state| Some(state.run(run)?.run_id().clone()));
    tracing::error_span!(
        "leader",
        namespace = %driver.namespace(),
        run = id.ok().flatten().map(tracing::field::display),
    )
}

/// The reason of a step or a run that fails with this error.
fn failure_reason(error: &Error) -> String {
    let text = match error.help.first() {
        Some(help) => format!("{}; try: {help}", error.message),
        None => error.message.clone(),
    };
    truncate_reason(&text).to_string()
}

pub fn spawn_error(error: &io::Error) -> Error {
    Error::new(Code::Busy, "cannot start threads")
        .with_detail(error.to_string())
        .with_help("stop other processes of this user, or raise `ulimit -u`")
}
