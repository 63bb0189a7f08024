//! `dagmar deliver`: sends ended runs to their run log stores, catalogs and trackers again.
//!
//! A run is normally delivered when it ends. A failed delivery stays outstanding until it succeeds
//! or the user dismisses it.

use std::time::{Duration, Instant};

use clap::Args;
use dagmar_api::list_deliveries;
use dagmar_proto::v1;
use dagmar_types::error::Error;
use dagmar_types::formatting::format_count;
use dagmar_types::ids::{RunId, check_run_id};

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::OutputFormat;
use crate::render;
use crate::session::{Session, print_json, print_line, print_lines};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The command stops waiting for a cluster that has finished no attempt for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Debug, Args)]
pub struct DeliverArguments {
    /// Run to deliver, even if it was delivered before [default: all that are pending or given up]
    #[arg(add = crate::completion::runs())]
    run: Option<String>,
    /// Only list the deliveries that are pending or given up
    #[arg(long)]
    dry_run: bool,
    /// Forget these deliveries instead of repeating them
    #[arg(long, conflicts_with = "dry_run")]
    dismiss: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    output: OutputFormat,
}

pub fn execute(session: &Session, arguments: &DeliverArguments) -> CommandResult {
    let reference = arguments.run.as_deref();
    let run = reference.map(|run| resolve(session, run)).transpose()?;
    let run = run.as_ref();
    let before = list_deliveries(&*session.service, run)?;
    if arguments.dry_run {
        print(&before, arguments.output)?;
        return Ok(Exit::Success);
    }

    session.service.deliver(v1::DeliverRunsRequest {
        run_id: run.map(RunId::to_string).unwrap_or_default(),
        dismiss: arguments.dismiss,
    })?;
    if arguments.dismiss {
        print(&before, arguments.output)?;
        session.hint("dismissed; `dagmar deliver RUN` can still deliver a run");
        return Ok(Exit::Success);
    }

    let remaining = await_attempts(session, run)?;
    print(&remaining, arguments.output)?;
    if remaining.deliveries.is_empty() && remaining.unlisted.is_none() {
        return Ok(Exit::Success);
    }
    Ok(Exit::Failed)
}

/// A delivery can outlive the archive of its run, and must still be dismissible by name.
fn resolve(session: &Session, reference: &str) -> Result<RunId, Error> {
    if let Ok(run) = check_run_id(reference) {
        let owed = list_deliveries(&*session.service, Some(&run))?;
        if !owed.deliveries.is_empty() {
            return Ok(run);
        }
    }
    session.resolve_run("deliver", reference)
}

/// Waits until each delivery has had an attempt, and returns what is still outstanding.
fn await_attempts(
    session: &Session,
    run: Option<&RunId>,
) -> Result<v1::ListDeliveriesResponse, Error> {
    let mut fewest_untried = None;
    let mut progressed_at = Instant::now();
    loop {
        let owed = list_deliveries(&*session.service, run)?;
        let deliveries = owed.deliveries.iter();
        let untried = deliveries.filter(|owed| owed.error.is_empty()).count();
        // Without a cluster, `deliver` has made all attempts before it returned.
        if untried == 0 || session.service.shares_working_tree() {
            return Ok(owed);
        }

        if fewest_untried.is_none_or(|fewest| untried < fewest) {
            fewest_untried = Some(untried);
            progressed_at = Instant::now();
        } else if progressed_at.elapsed() > STALL_TIMEOUT {
            let attempts = format_count(untried as u64, "attempt");
            session.hint(&format!("the cluster continues with {attempts}"));
            return Ok(owed);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn print(owed: &v1::ListDeliveriesResponse, output: OutputFormat) -> std::io::Result<()> {
    let lines = render::deliveries::lines(owed);
    match output {
        OutputFormat::Json => print_json(&render::deliveries::json(owed)),
        OutputFormat::Table if lines.is_empty() => print_line("nothing is left to deliver"),
        OutputFormat::Table => print_lines(lines),
    }
}
