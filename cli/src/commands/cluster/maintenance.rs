//! `dagmar cluster maintenance`: lets a cluster become idle before an upgrade or a move.
//!
//! A run is open until it has ended and is in the history.

use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use dagmar_api::client::Client;
use dagmar_proto::v1::{GetMaintenanceRequest, GetMaintenanceResponse, SetMaintenanceRequest};
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::formatting::format_count;
use dagmar_types::time::Span;
use serde_json::json;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::{OutputFormat, parse_duration};
use crate::session::{BaseSession, print_json, print_lines};

pub const IS_ON: &str = "maintenance mode is on: triggers wait, and new runs are refused";
const IS_OFF: &str = "maintenance mode is off";
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Debug, Args)]
pub struct MaintenanceArguments {
    /// Turn the mode on or off [default: only show it, with the open runs]
    #[arg(value_enum)]
    mode: Option<Mode>,
    /// Wait until no run is open in any namespace
    #[arg(long)]
    wait: bool,
    /// Stop waiting after this duration (90s, 10m, 2h), and list the runs that are still open
    #[arg(long, value_name = "TIME", requires = "wait", value_parser = parse_duration)]
    timeout: Option<Span>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    output: OutputFormat,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Mode {
    On,
    Off,
}

pub fn execute(
    session: &BaseSession,
    client: &Client,
    arguments: &MaintenanceArguments,
) -> CommandResult {
    match arguments.mode {
        Some(Mode::Off) if arguments.wait => return Err(cannot_wait_error().into()),
        Some(mode) => {
            let enabled = mode == Mode::On;
            client.call(SetMaintenanceRequest { enabled })?;
        }
        None => {}
    }

    let mut status = client.call(GetMaintenanceRequest {})?;
    if arguments.wait {
        if status.enabled && status.open_run_count > 0 {
            session.hint("waiting for the open runs; `dagmar cluster maintenance` lists them");
        }
        status = wait_for_open_runs(client, arguments.timeout)?;
    }

    match arguments.output {
        OutputFormat::Json => print_json(&json!(status))?,
        OutputFormat::Table => print_lines(describe(&status))?,
    }
    if arguments.wait && status.open_run_count > 0 {
        return Ok(Exit::StillRunning);
    }
    Ok(Exit::Success)
}

/// Returns the last status, which has open runs only after a timeout.
fn wait_for_open_runs(
    client: &Client,
    timeout: Option<Span>,
) -> Result<GetMaintenanceResponse, Error> {
    let started_at = Instant::now();
    loop {
        let is_late = timeout.is_some_and(|timeout| started_at.elapsed() >= timeout.as_std());
        match client.call(GetMaintenanceRequest {}) {
            // Success would promise that the cluster stays idle.
            Ok(status) if !status.enabled => return Err(cannot_wait_error()),
            Ok(status) if status.open_run_count == 0 || is_late => return Ok(status),
            Err(error) if is_late || !error.code.is_transient() => return Err(error),
            // The wait continues through a change of leader.
            Ok(_) | Err(_) => std::thread::sleep(POLL_INTERVAL),
        }
    }
}

fn cannot_wait_error() -> Error {
    Error::new(
        Code::Usage,
        "cannot wait for an idle cluster while new runs can start",
    )
    .with_help("dagmar cluster maintenance on --wait")
}

fn describe(status: &GetMaintenanceResponse) -> Vec<String> {
    let mode = if status.enabled { IS_ON } else { IS_OFF };
    let mut lines = vec![
        mode.to_owned(),
        format_count(status.open_run_count, "open run"),
    ];
    for run in &status.open_runs {
        let text = format!("{} in {}: {}", run.run_id, run.namespace, run.state);
        lines.push(format!("  {}", sanitize(&text)));
    }

    let unlisted = status
        .open_run_count
        .saturating_sub(status.open_runs.len() as u64);
    if unlisted > 0 {
        lines.push(format!("  and {unlisted} more"));
    }
    lines
}
