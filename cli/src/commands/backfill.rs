//! `dagmar backfill`: runs a deployed pipeline for a range of partitions.
//!
//! A partition is the period, such as one day, that a run processes. The coordinator starts the
//! runs, so a backfill continues after this command exits; `--wait` only polls it.

use std::time::Duration;

use clap::{Args, Subcommand};
use dagmar_api::PipelineService;
use dagmar_common::error::{Code, Error};
use dagmar_common::record::display::format_count;
use dagmar_proto::v1::{self, BackfillFilter, BackfillState};
use serde_json::json;

use crate::completion::pipelines as names;
use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::OutputFormat;
use crate::render::text::escaped;
use crate::render::{backfills as render, pipelines};
use crate::session::{Session, print_json, print_line, print_lines};

const POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Args)]
#[command(subcommand_negates_reqs = true)]
pub struct BackfillArguments {
    #[command(subcommand)]
    pub action: Option<BackfillAction>,
    /// Name of a deployed pipeline with `partition`
    #[arg(required = true, add = names())]
    pub name: Option<String>,
    /// Partitions to run, including both ends, such as 2026-11-01..2026-11-30
    #[arg(required = true, value_name = "FROM..TO")]
    pub partitions: Option<String>,
    /// Maximum number of runs at once
    #[arg(long, value_name = "N", default_value_t = 3)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    pub max: u32,
    /// Only partitions that have no run
    #[arg(long, conflicts_with = "failed")]
    pub missing: bool,
    /// Only partitions whose latest run has failed or was cancelled
    #[arg(long)]
    pub failed: bool,
    /// Rerun only this step and its dependents in the latest run of each partition. Can be repeated
    #[arg(long, value_name = "NAME")]
    pub step: Vec<String>,
    /// List the partitions that would run, without running them
    #[arg(long, conflicts_with = "wait")]
    pub dry_run: bool,
    /// Wait for the backfill to finish, and fail if a partition has failed
    #[arg(long)]
    pub wait: bool,
    /// Output format
    #[arg(short, long, global = true, value_enum, default_value_t = OutputFormat::Table)]
    pub output: OutputFormat,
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
    /// Wait for a backfill to finish, and fail if a partition has failed
    Wait(BackfillId),
    /// Stop a backfill from starting runs. Runs in progress continue
    Pause(BackfillId),
    /// Continue a paused backfill
    Resume(BackfillId),
    /// Cancel a backfill and its runs in progress
    Cancel(BackfillId),
}

#[derive(Clone, Copy, Debug, Args)]
pub struct BackfillId {
    /// Backfill ID, from `dagmar backfill ls`
    pub id: u64,
}

pub fn execute(session: &Session, arguments: &BackfillArguments) -> CommandResult {
    let service = session.pipelines("dagmar backfill")?;
    let output = arguments.output;
    let update = |id, state| -> CommandResult {
        print(&service.update_backfill(id, state)?, output)?;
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
                OutputFormat::Table => print_lines(render::table(&backfills, &session.out))?,
            }
            Ok(Exit::Success)
        }
        Some(BackfillAction::Wait(selected)) => {
            let backfill = wait(session, service, find(service, None, selected.id)?)?;
            print(&backfill, output)?;
            Ok(report_end(session, &backfill))
        }
        Some(BackfillAction::Pause(selected)) => update(selected.id, BackfillState::Paused),
        Some(BackfillAction::Resume(selected)) => update(selected.id, BackfillState::Running),
        Some(BackfillAction::Cancel(selected)) => update(selected.id, BackfillState::Cancelled),
    }
}

fn create(
    session: &Session,
    service: &dyn PipelineService,
    arguments: &BackfillArguments,
) -> CommandResult {
    let filter = match (arguments.missing, arguments.failed) {
        (true, _) => BackfillFilter::Missing,
        (_, true) => BackfillFilter::Failed,
        _ => BackfillFilter::Unspecified,
    };

    let response = service.create_backfill(v1::CreateBackfillRequest {
        // Without a subcommand, clap requires both the name and the partitions.
        pipeline: arguments.name.clone().unwrap_or_default(),
        partitions: arguments.partitions.clone().unwrap_or_default(),
        max_runs: arguments.max,
        filter: filter.into(),
        steps: arguments.step.clone(),
        dry_run: arguments.dry_run,
        // The client generates the id.
        request_id: Vec::new(),
    })?;
    for warning in &response.warnings {
        session.notices().warn(warning);
    }
    if arguments.output == OutputFormat::Table {
        print_selection(session, &response, arguments.max)?;
    }

    let (backfill, exit) = match response.backfill {
        None => (None, Exit::Success),
        Some(started) if arguments.wait => {
            let ended = wait(session, service, started)?;
            if arguments.output == OutputFormat::Table {
                print_line(render::status_line(&ended))?;
            }
            let exit = report_end(session, &ended);
            (Some(ended), exit)
        }
        Some(started) => {
            let id = started.id;
            session.hint(&format!(
                "follow it: dagmar backfill wait {id}    stop it: dagmar backfill cancel {id}"
            ));
            (Some(started), Exit::Success)
        }
    };

    if arguments.output == OutputFormat::Json {
        let partitions = response.partitions.iter().map(pipelines::partition_json);
        print_json(&json!({
            "backfill": backfill.as_ref().map(render::json),
            "partitions": partitions.collect::<Vec<_>>(),
            "warnings": response.warnings,
        }))?;
    }
    Ok(exit)
}

/// Says how many partitions the new backfill runs, or lists those that a dry run has found.
fn print_selection(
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
            let name = escaped(&backfill.pipeline);
            print_line(format!("started backfill {id} of {name}: {extent}"))
        }
        None if partitions.is_empty() => print_line("no partition matches; nothing to run"),
        None => {
            print_lines(pipelines::partition_table(partitions, &session.out))?;
            print_line(format!("would run {extent}"))
        }
    }
}

fn print(backfill: &v1::Backfill, output: OutputFormat) -> std::io::Result<()> {
    match output {
        OutputFormat::Json => print_json(&render::json(backfill)),
        OutputFormat::Table => print_line(render::status_line(backfill)),
    }
}

fn find(
    service: &dyn PipelineService,
    pipeline: Option<&str>,
    id: u64,
) -> Result<v1::Backfill, Error> {
    let found = service
        .list_backfills(pipeline)?
        .into_iter()
        .find(|backfill| backfill.id == id);
    found.ok_or_else(|| {
        Error::new(Code::NotFound, format!("backfill {id} not found"))
            .with_help("dagmar backfill ls")
    })
}

/// Reports progress on stderr, and returns the backfill when its last run has ended.
fn wait(
    session: &Session,
    service: &dyn PipelineService,
    mut backfill: v1::Backfill,
) -> Result<v1::Backfill, Error> {
    let mut shown = String::new();
    let mut interval = POLL_INTERVAL_MIN;
    // A cancelled backfill may still have runs that are stopping.
    while backfill.running > 0
        || matches!(
            backfill.state(),
            BackfillState::Running | BackfillState::Paused
        )
    {
        let line = render::status_line(&backfill);
        if line != shown {
            session.hint(&line);
            shown = line;
        }
        std::thread::sleep(interval);
        interval = (interval * 3 / 2).min(POLL_INTERVAL_MAX);
        backfill = find(service, Some(&backfill.pipeline), backfill.id)?;
    }
    Ok(backfill)
}

fn report_end(session: &Session, backfill: &v1::Backfill) -> Exit {
    if backfill.state() == BackfillState::Cancelled {
        return Exit::Cancelled;
    }
    if backfill.failed == 0 {
        return Exit::Success;
    }

    let name = escaped(&backfill.pipeline);
    let range = render::range(backfill);
    session.hint(&format!(
        "  inspect    dagmar pipeline show {name} --partitions {range}"
    ));
    session.hint(&format!(
        "  run again  dagmar backfill {name} {range} --failed"
    ));
    Exit::Failed
}
