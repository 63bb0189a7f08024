//! The standalone `worker` binary.

use std::process::ExitCode;

use clap::Parser;
use dagmar_agent::daemon::{self, WorkerArguments};
use dagmar_daemon::config;

/// Join a cluster and run its steps
#[derive(Parser)]
#[command(name = "worker", version)]
struct Arguments {
    #[command(flatten)]
    worker: WorkerArguments,
}

fn main() -> ExitCode {
    dagmar_daemon::panics::abort_unless_isolated();
    // The supervisor and helpers are this binary re-executed; they must run before any thread.
    if let Some(exit) = dagmar_agent::reexec::dispatch() {
        return exit;
    }

    let arguments = config::parse::<Arguments>(std::env::args_os());
    match daemon::run(arguments.unwrap_or_else(|error| error.exit()).worker) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{}", error.report());
            ExitCode::FAILURE
        }
    }
}
