//! `dagmar cluster load-test`: runs a load test, and prints its progress and its report.
//!
//! The test itself is in `dagmar_worker::load_test`.

use clap::Args;
use dagmar_client::Client;
use dagmar_client::connection::AddressList;
use dagmar_common::record::display::format_count;
use dagmar_worker::load_test::{self, LoadPhase, LoadReport, LoadSettings};
use serde_json::json;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::OutputFormat;
use crate::render::load_report;
use crate::session::{BaseSession, print_json, print_line, print_lines};

#[derive(Clone, Debug, Args)]
pub struct LoadTestArguments {
    #[command(flatten)]
    settings: LoadSettings,
    /// Only remove what killed load tests have left. This also ends those that are running
    #[arg(long, conflicts_with = "LoadSettings")]
    clean_up: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    output: OutputFormat,
}

pub fn execute(
    session: &BaseSession,
    coordinators: AddressList,
    client: &Client,
    arguments: &LoadTestArguments,
) -> CommandResult {
    if arguments.clean_up {
        return clean_up(client, arguments.output);
    }
    let settings = &arguments.settings;
    let on_phase = |phase| session.hint(&describe(phase, settings));
    let outcome = load_test::run(coordinators, client, settings.clone(), &on_phase)?;

    // If both have failed, the error of the test is the result, but the user must know what is left.
    if let (Err(_), Err(error)) = (&outcome.report, &outcome.cleanup) {
        session.hint(&error.report());
    }
    let report = outcome.report?;
    match arguments.output {
        OutputFormat::Json => print_json(&json!(report))?,
        OutputFormat::Table => print_lines(load_report::lines(&report, &session.out))?,
    }
    outcome.cleanup?;
    Ok(exit_code(&report))
}

fn clean_up(client: &Client, output: OutputFormat) -> CommandResult {
    let removed = load_test::clean_up(client)?;
    match output {
        OutputFormat::Json => print_json(&json!({"removed": removed}))?,
        OutputFormat::Table => {
            let tests = format_count(removed.len() as u64, "load test");
            print_line(format!("removed {tests}"))?;
        }
    }
    Ok(Exit::Success)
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

fn exit_code(report: &LoadReport) -> Exit {
    match &report.simulated {
        Some(fleet) if fleet.repeated_steps > 0 => Exit::Failed,
        _ if report.interrupted => Exit::Interrupted,
        _ => Exit::Success,
    }
}
