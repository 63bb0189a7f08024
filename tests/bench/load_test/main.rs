//! The load test: puts real coordinators under the load of many workers, runs and users.
//!
//! A simulated worker is the real one without its processes and files. This file has the command
//! line and the output, and `runner` has the test itself.

mod admin;
mod arguments;
mod cleanup;
mod context;
mod executor;
mod fleet;
mod report;
mod runner;
mod scope;
mod submitter;
mod text_report;
mod viewer;
mod worker;
mod workload;

use std::path::PathBuf;
use std::process::ExitCode;

use arguments::LoadSettings;
use clap::{Parser, ValueEnum};
use dagmar_api::client::connection::install_crypto_provider;
use dagmar_api::client::{Client, contexts};
use dagmar_types::error::Error;
use dagmar_types::formatting::format_count;
use report::LoadReport;
use runner::LoadPhase;
use serde_json::json;

/// What a shell reports for a process that SIGINT has ended.
const EXIT_INTERRUPTED: u8 = 130;

/// Measure a scratch cluster with simulated workers, runs and users
#[derive(Parser)]
#[command(name = "load-test")]
struct Arguments {
    /// The cluster: HOST, HOST:PORT or a context name
    #[arg(long, value_name = "ADDRESS", env = "DAGMAR_ADDR")]
    on: String,
    /// File containing the token of an admin. Not needed on the coordinator's machine
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    #[command(flatten)]
    settings: LoadSettings,
    /// Only remove what killed load tests have left. This also ends those that are running
    #[arg(long, conflicts_with = "LoadSettings")]
    clean_up: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    output: OutputFormat,
}

#[derive(Clone, Copy, ValueEnum)]
enum OutputFormat {
    Table,
    Json,
}

fn main() -> ExitCode {
    // Otherwise a panic would end only one simulated worker, and falsify the measurement.
    dagmar_daemon::panics::abort_unless_isolated();
    install_crypto_provider();
    execute(&Arguments::parse()).unwrap_or_else(|error| {
        eprintln!("{}", error.report());
        ExitCode::FAILURE
    })
}

fn execute(arguments: &Arguments) -> Result<ExitCode, Error> {
    let (coordinators, credentials) =
        contexts::find(&arguments.on, arguments.token_file.as_deref())?;
    let client = Client::connect(&coordinators, &credentials)?;
    if arguments.clean_up {
        return clean_up(&client, arguments.output);
    }
    let settings = &arguments.settings;
    let on_phase = |phase| eprintln!("{}", describe(phase, settings));
    let outcome = runner::run(coordinators, &client, settings.clone(), &on_phase)?;

    // If both have failed, the error of the test is the result, but the user must know what is left.
    if let (Err(_), Err(error)) = (&outcome.report, &outcome.cleanup) {
        eprintln!("{}", error.report());
    }
    let report = outcome.report?;
    match arguments.output {
        OutputFormat::Json => println!("{:#}", json!(report)),
        OutputFormat::Table => println!("{}", text_report::lines(&report).join("\n")),
    }
    outcome.cleanup?;
    Ok(exit_code(&report))
}

fn clean_up(client: &Client, output: OutputFormat) -> Result<ExitCode, Error> {
    let removed = runner::clean_up(client)?;
    match output {
        OutputFormat::Json => println!("{:#}", json!({"removed": removed})),
        OutputFormat::Table => {
            let tests = format_count(removed.len() as u64, "load test");
            println!("removed {tests}");
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn describe(phase: LoadPhase, settings: &LoadSettings) -> String {
    let counted = |verb, count: u32, noun| format!("{verb} {}", format_count(count.into(), noun));
    match phase {
        LoadPhase::RemovingWorkers => {
            counted("adding and removing", settings.removed_workers, "worker")
        }
        LoadPhase::StartingWorkers => counted("starting", settings.workers, "simulated worker"),
        LoadPhase::SubmittingRuns => counted("submitting", settings.runs, "run"),
        LoadPhase::Measuring => format!("measuring for {}", settings.duration.to_exact_text()),
        LoadPhase::CleaningUp => "cleaning up".to_owned(),
    }
}

fn exit_code(report: &LoadReport) -> ExitCode {
    match &report.simulated {
        Some(fleet) if fleet.repeated_steps > 0 => ExitCode::FAILURE,
        _ if report.interrupted => ExitCode::from(EXIT_INTERRUPTED),
        _ => ExitCode::SUCCESS,
    }
}
