//! `dagmar backfill`: builds partitions of deployed pipelines, in dependency order.
//!
//! A partition is the period, such as one day, that a run processes. The coordinator starts the
//! runs, so a backfill continues after this command exits; `--wait` only polls it.

use std::time::Duration;

use clap::{Args, Subcommand};
use dagmar_api::check_results_exist;
use dagmar_api::client::Client;
use dagmar_proto::v1::{self, BackfillFilter, BackfillState};
use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::format_count;

use crate::completion::pipelines as names;
use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::OutputFormat;
use crate::render::backfills as render;
use crate::render::text::escaped;
use crate::session::{Session, print_json, print_line, print_lines};

const POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Args)]
#[command(subcommand_negates_reqs = true)]
pub struct BackfillArguments {
    #[command(subcommand)]
    action: Option<BackfillAction>,
    /// Name of a deployed pipeline with `partition`
    #[arg(required_unless_present = "stale", add = names())]
    name: Option<String>,
    /// Partitions to run, including both ends, such as 2026-11-01..2026-11-30
    #[arg(required_unless_present_any = ["stale", "version"], value_name = "FROM..TO")]
    partitions: Option<String>,
    /// Maximum number of runs at once
    #[arg(long, value_name = "N", default_value_t = 3)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    max: u32,
    /// Only missing partitions
    #[arg(long, group = "filter")]
    missing: bool,
    /// Only partitions whose latest run has failed, or was cancelled or invalidated
    #[arg(long, group = "filter")]
    failed: bool,
    /// Only stale partitions, and the stale ones that they depend on. The range and the pipeline
    /// are then optional
    #[arg(long, group = "filter", conflicts_with = "step")]
    stale: bool,
    /// Only partitions whose latest run has this version. The range is then optional
    #[arg(long, value_name = "N", requires = "name", conflicts_with = "missing")]
    version: Option<u32>,
    /// Also rebuild everything that depends on these partitions, in any pipeline
    #[arg(long)]
    downstream: bool,
    /// Also build the partitions whose results these refer to, if they are adopted or their runs
    /// were removed
    #[arg(long)]
    rebuild_inputs: bool,
    /// Only the partitions with this key, such as one customer. Can be repeated
    #[arg(long, value_name = "KEY", requires = "name")]
    key: Vec<String>,
    /// Rerun only this step and its dependents in the latest run of each partition. Can be repeated
    #[arg(long, value_name = "NAME")]
    step: Vec<String>,
    /// List the partitions that would run, without running them
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    /// Wait for the backfill to finish, and fail if a partition could not be built
    #[arg(long)]
    wait: bool,
    /// Output format
    #[arg(short, long, global = true, value_enum, default_value_t = OutputFormat::Table)]
    output: OutputFormat,
}

#[derive(Clone, Debug, Subcommand)]
pub enum BackfillAction {
    /// List backfills, newest first
    #[command(visible_alias = "list")]
    Ls {
        /// Only backfills of this pipeline
        #[arg(add = names())]
        name: Option<String>,
    },
    /// Wait for a backfill to finish, and fail if a partition could not be built
    Wait(BackfillId),
    /// Stop a backfill from starting runs. Runs in progress continue
    Pause(BackfillId),
    /// Continue a paused backfill. The partitions that have failed stay failed
    Resume(BackfillId),
    /// Cancel a backfill and its runs in progress
    Cancel(BackfillId),
}

#[derive(Clone, Copy, Debug, Args)]
pub struct BackfillId {
    /// Backfill ID, from `dagmar backfill ls`
    id: u64,
}

pub fn execute(session: &Session, arguments: &BackfillArguments) -> CommandResult {
    let service = session.pipelines("dagmar backfill")?;
    let output = arguments.output;
    let update = |id, state: BackfillState| -> CommandResult {
        let state = state.into();
        let response = service.call_idempotent(v1::UpdateBackfillRequest { id, state })?;
        print(&response.backfill.unwrap_or_default(), output)?;
        Ok(Exit::Success)
    };
    match &arguments.action {
        None => create(session, service, arguments),
        Some(BackfillAction::Ls { name }) => {
            let backfills = service.list_backfills(name.as_deref())?;
            match output {
                OutputFormat::Json => print_json(&backfills.iter().map(render::json).collect())?,
                OutputFormat::Table if backfills.is_empty() => {
                    session.hint("no backfills yet; start one with `dagmar backfill NAME FROM..TO`")
                }
                OutputFormat::Table => {
                    print_lines(render::table(&backfills, &session.out))?;
                    print_lines(backfills.iter().flat_map(render::pause_hints))?;
                }
            }
            Ok(Exit::Success)
        }
        Some(BackfillAction::Wait(selected)) => {
            let backfill = wait(session, service, find(service, selected.id)?)?;
            print(&backfill, output)?;
            Ok(report_end(session, &backfill))
        }
        Some(BackfillAction::Pause(selected)) => update(selected.id, BackfillState::Paused),
        Some(BackfillAction::Resume(selected)) => update(selected.id, BackfillState::Running),
        Some(BackfillAction::Cancel(selected)) => update(selected.id, BackfillState::Cancelled),
    }
}

fn create(session: &Session, service: &Client, arguments: &BackfillArguments) -> CommandResult {
    let filter = if arguments.missing {
        BackfillFilter::Missing
    } else if arguments.failed {
        BackfillFilter::Failed
    } else if arguments.stale {
        BackfillFilter::Stale
    } else {
        BackfillFilter::Unspecified
    };

    let request = v1::CreateBackfillRequest {
        // Only `--stale` and `--version` can leave these out, and then select everything.
        pipeline: arguments.name.clone().unwrap_or_default(),
        partitions: arguments.partitions.clone().unwrap_or_default(),
        max_runs: arguments.max,
        filter: filter.into(),
        version: arguments.version,
        steps: arguments.step.clone(),
        dimension_keys: arguments.key.clone(),
        downstream: arguments.downstream,
        downstream_only: false,
        rebuild_inputs: arguments.rebuild_inputs,
        dry_run: arguments.dry_run,
        // The client generates the id.
        request_id: Vec::new(),
    };
    let mut response = service.create_backfill(request.clone())?;
    session.warn_all(&response.warnings);
    if arguments.output == OutputFormat::Table {
        print_plan(session, &response, arguments.max)?;
    }

    let mut exit = Exit::Success;
    match &mut response.backfill {
        None => {}
        Some(backfill) if arguments.wait => {
            *backfill = wait(session, service, backfill.clone())?;
            if arguments.output == OutputFormat::Table {
                print_line(render::status_line(backfill))?;
            }
            exit = report_end(session, backfill);
            if arguments.stale && exit == Exit::Success {
                warn_if_still_stale(session, service, request)?;
            }
        }
        Some(backfill) => {
            let id = backfill.id;
            session.hint(&format!(
                "follow it: dagmar backfill wait {id}    stop it: dagmar backfill cancel {id}"
            ));
        }
    }

    if arguments.output == OutputFormat::Json {
        print_json(&render::plan_json(&response))?;
    }
    Ok(exit)
}

/// A backfill moves no alias and runs no pipeline without partitions. A partition that reads a stale
/// result from one of those is therefore stale again after its rebuild. Rebuilt inputs can also
/// outdate further partitions.
pub fn warn_if_still_stale(
    session: &Session,
    service: &Client,
    request: v1::CreateBackfillRequest,
) -> Result<(), Error> {
    let remaining = service.create_backfill(v1::CreateBackfillRequest {
        dry_run: true,
        downstream: false,
        rebuild_inputs: false,
        ..request
    })?;
    let count = remaining.partitions.len() as u64 + u64::from(remaining.left_out_count);
    if count > 0 {
        let count = format_count(count, "partition");
        session.warn(format!(
            "still stale: {count}; `dagmar backfill --stale --dry-run` says why. If their data is \
             right, `dagmar pipeline adopt --replace` accepts it"
        ));
    }
    Ok(())
}

/// Summarizes the plan of a new backfill, or lists all partitions that a dry run has found.
fn print_plan(
    session: &Session,
    response: &v1::CreateBackfillResponse,
    max_runs: u32,
) -> std::io::Result<()> {
    let partitions = &response.partitions;
    let count = format_count(partitions.len() as u64, "partition");
    let extent = format!("{count}, at most {max_runs} at a time");
    match &response.backfill {
        Some(backfill) => {
            let id = backfill.id;
            let name = escaped(render::subject(backfill));
            print_lines(render::short_plan(response, &session.out))?;
            print_line(format!("started backfill {id} of {name}: {extent}"))
        }
        None if partitions.is_empty() && response.left_out_count > 0 => {
            print_line("nothing to run yet: every stale partition would be stale again")
        }
        None if partitions.is_empty() => print_line("no partition matches; nothing to run"),
        None => {
            print_lines(render::full_plan(response, &session.out))?;
            match check_results_exist(response) {
                Ok(()) => print_line(format!("would run {extent}")),
                Err(refusal) => print_refusal(&refusal),
            }
        }
    }
}

/// Says in a dry run why the real one would be refused.
pub(super) fn print_refusal(refusal: &Error) -> std::io::Result<()> {
    print_line(format!("would be refused: {}", escaped(&refusal.message)))?;
    for line in refusal.details.iter().chain(&refusal.help) {
        print_line(format!("  {}", escaped(line)))?;
    }
    Ok(())
}

fn print(backfill: &v1::Backfill, output: OutputFormat) -> std::io::Result<()> {
    match output {
        OutputFormat::Json => print_json(&render::json(backfill)),
        OutputFormat::Table => print_line(render::status_line(backfill)),
    }
}

fn find(service: &Client, id: u64) -> Result<v1::Backfill, Error> {
    let found = service
        .list_backfills(None)?
        .into_iter()
        .find(|backfill| backfill.id == id);
    found.ok_or_else(|| {
        Error::new(Code::NotFound, format!("backfill {id} not found"))
            .with_help("dagmar backfill ls")
    })
}

/// Reports progress on stderr, and returns the backfill when its last run has ended, or when it has
/// paused itself.
pub(super) fn wait(
    session: &Session,
    service: &Client,
    mut backfill: v1::Backfill,
) -> Result<v1::Backfill, Error> {
    let mut shown = String::new();
    let mut interval = POLL_INTERVAL_MIN;
    // A cancelled backfill may still have runs that are stopping.
    while backfill.running > 0
        || backfill.state() == BackfillState::Running
        || (backfill.state() == BackfillState::Paused && backfill.pause_reason.is_empty())
    {
        let line = render::status_line(&backfill);
        if line != shown {
            session.hint(&line);
            shown = line;
        }
        std::thread::sleep(interval);
        interval = (interval * 3 / 2).min(POLL_INTERVAL_MAX);
        backfill = find(service, backfill.id)?;
    }
    Ok(backfill)
}

pub(super) fn report_end(session: &Session, backfill: &v1::Backfill) -> Exit {
    if backfill.state() == BackfillState::Cancelled {
        return Exit::Cancelled;
    }
    if backfill.failed == 0 && backfill.blocked == 0 {
        return Exit::Success;
    }

    let mut hints = render::pause_hints(backfill);
    hints.extend(render::repair_hints(backfill));
    for line in hints {
        session.hint(&line);
    }
    Exit::Failed
}
