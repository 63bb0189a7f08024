//! The program `worker`: the worker daemon by itself.

use std::process::ExitCode;

use clap::Parser;
use dagmar_worker::daemon::{self, WorkerArguments};

/// Joins a coordinator and runs the steps that it leases
#[derive(Parser)]
#[command(name = "worker", version)]
struct Arguments {
    #[command(flatten)]
    worker: WorkerArguments,
}

fn main() -> ExitCode {
    dagmar_daemon::panics::abort_unless_isolated();
    // The process that starts others is this program again, and must do so before any thread.
    if let Some(exit) = dagmar_worker::inner::program() {
        return exit;
    }
    match daemon::run(Arguments::parse().worker) {
        Ok(()) => ExitCode::SUCCESS,
        Err(problem) => {
            eprintln!("{}", problem.report());
            ExitCode::FAILURE
        }
    }
}
