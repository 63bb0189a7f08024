//! The program `coordinator`: the coordinator daemon by itself.

use std::process::ExitCode;

use clap::Parser;
use dagmar_coordinator::daemon::{self, CoordinatorArguments};

/// Holds the runs of a cluster and leases their steps to workers
#[derive(Parser)]
#[command(name = "coordinator", version)]
struct Arguments {
    #[command(flatten)]
    coordinator: CoordinatorArguments,
}

fn main() -> ExitCode {
    dagmar_daemon::panics::abort_unless_isolated();
    match daemon::run(&Arguments::parse().coordinator) {
        Ok(()) => ExitCode::SUCCESS,
        Err(problem) => {
            eprintln!("{}", problem.report());
            ExitCode::FAILURE
        }
    }
}
