//! `dagmar rm`: deletes ended runs, with their output and the files that no other run references.

use clap::Args;
use dagmar_proto::convert::{run_status_to_wire, timestamp};
use dagmar_proto::v1;
use dagmar_types::formatting::format_count;
use dagmar_types::time::WallTime;
use serde_json::json;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::{OutputFormat, RunFilter};
use crate::session::{Session, print_json, print_line, print_lines};

#[derive(Clone, Debug, Args)]
pub struct RemoveArguments {
    /// Runs to delete: IDs, unique prefixes or @latest
    #[arg(conflicts_with_all = ["before", "keep", "keep_size", "state", "pipeline"])]
    #[arg(conflicts_with_all = ["tag", "since"])]
    runs: Vec<String>,
    /// Only runs that finished more than a duration ago (30d) or before a date (2026-12-24)
    #[arg(long, value_name = "TIME", value_parser = crate::options::parse_since)]
    before: Option<WallTime>,
    /// Keep the newest N matching runs
    #[arg(long, value_name = "N")]
    keep: Option<u64>,
    /// Keep the newest matching runs up to this total size, including their files (20GB)
    #[arg(long, value_name = "SIZE", value_parser = crate::options::parse_size)]
    keep_size: Option<u64>,
    #[command(flatten)]
    filter: RunFilter,
    /// Print the selected runs without removing them
    #[arg(long)]
    dry_run: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    output: OutputFormat,
    /// Print only run IDs
    #[arg(short, long)]
    quiet: bool,
}

pub fn execute(session: &Session, arguments: &RemoveArguments) -> CommandResult {
    let run_ids = arguments
        .runs
        .iter()
        .map(|run| Ok(session.resolve_run("rm", run)?.to_string()));
    let removed = session.service.remove(v1::RemoveRunsRequest {
        run_ids: run_ids.collect::<Result<_, dagmar_types::error::Error>>()?,
        policy: arguments.runs.is_empty().then(|| policy(arguments)),
        dry_run: arguments.dry_run,
    })?;
    session.warn_all(&removed.warnings);

    let retained = removed.retained_blob_count;
    if retained > 0 {
        let files = format_count(retained, "file");
        let verb = if retained == 1 { "was" } else { "were" };
        let next = if removed.deletes_retained_blobs {
            "the cluster deletes the unused ones once that run has ended"
        } else {
            "to delete unused files, run `dagmar catalog gc --older-than 0s` when no run is live"
        };
        session.hint(&format!(
            "{files} {verb} kept because a live run may need the same content; {next}"
        ));
    }

    match arguments.output {
        OutputFormat::Json => print_json(&json!({
            "run_ids": removed.run_ids,
            "deleted_files": removed.deleted_blob_count,
            "spared_files": removed.retained_blob_count,
        }))?,
        OutputFormat::Table if arguments.quiet || arguments.dry_run => {
            print_lines(removed.run_ids)?;
        }
        OutputFormat::Table => {
            let runs = format_count(removed.run_ids.len() as u64, "run");
            let files = format_count(removed.deleted_blob_count, "file");
            print_line(format!("removed {runs} and {files}"))?;
        }
    }
    Ok(Exit::Success)
}

fn policy(arguments: &RemoveArguments) -> v1::RetentionPolicy {
    let filter = &arguments.filter;
    v1::RetentionPolicy {
        statuses: filter
            .query()
            .states
            .iter()
            .map(|state| run_status_to_wire(state.status()))
            .collect(),
        pipeline: filter.pipeline.clone(),
        tag: filter.tag.clone(),
        submitted_since: filter.since.map(timestamp),
        ended_before: arguments.before.map(timestamp),
        keep_count: arguments.keep,
        keep_bytes: arguments.keep_size,
    }
}
