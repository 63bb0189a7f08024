//! The standalone `coordinator` binary.

use std::process::ExitCode;

use clap::Parser;
use dagmar_daemon::config;
use dagmar_server::daemon::{self, CoordinatorArguments};

/// Start a coordinator, which stores a cluster's runs and assigns their steps to workers
#[derive(Parser)]
#[command(name = "coordinator", version)]
struct Arguments {
    #[command(flatten)]
    coordinator: CoordinatorArguments,
}

fn main() -> ExitCode {
    dagmar_daemon::panics::abort_unless_isolated();
    if let Some(exit) = dagmar_runs::evaluator::dispatch() {
        return exit;
    }
    let arguments = config::parse::<Arguments>(std::env::args_os());
    match daemon::run(&arguments.unwrap_or_else(|error| error.exit()).coordinator) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{}", error.report());
            ExitCode::FAILURE
        }
    }
}
