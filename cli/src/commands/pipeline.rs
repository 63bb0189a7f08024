//! `dagmar pipeline`: inspects and manages deployed pipelines.
//!
//! Each `dagmar deploy` that changes a pipeline adds a version of it. The versions of a release
//! become current, and can be rolled back, together.

use clap::{ArgGroup, Args, Subcommand};
use dagmar_api::client::Client;
use dagmar_api::new_request_id;
use dagmar_proto::convert::request_id_bytes;
use dagmar_proto::v1;
use dagmar_types::error::Error;
use serde_json::{Value as Json, json};

use crate::completion::pipelines as names;
use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::OutputFormat;
use crate::render::text::escaped;
use crate::render::{adoptions, pipelines as render, releases, rolled_back};
use crate::session::{Session, print_json, print_lines};

#[derive(Clone, Debug, Args)]
pub struct PipelineArguments {
    #[command(subcommand)]
    action: PipelineAction,
    /// Output format
    #[arg(short, long, global = true, value_enum, default_value_t = OutputFormat::Table)]
    output: OutputFormat,
}

#[derive(Clone, Debug, Subcommand)]
pub enum PipelineAction {
    /// List deployed pipelines with the status of their partitions, their last result and next run
    #[command(visible_alias = "list")]
    Ls,
    /// Show the triggers, parameters, versions, partitions and backfills of a pipeline
    Show {
        /// Pipeline name
        #[arg(add = names())]
        name: String,
        /// Partitions to show [default: the latest 31, and older ones that need attention]
        #[arg(long, value_name = "FROM..TO")]
        partitions: Option<String>,
        /// Only the partitions with this key, such as one customer. Can be repeated
        #[arg(long, value_name = "KEY")]
        key: Vec<String>,
    },
    /// Show what differs between two versions of a pipeline
    Diff {
        /// Pipeline name
        #[arg(add = names())]
        name: String,
        /// Version to compare from
        left: u32,
        /// Version to compare to [default: the current version]
        right: Option<u32>,
    },
    /// Stop triggers and backfills from starting runs. Runs in progress continue
    Pause {
        /// Pipeline name
        #[arg(add = names())]
        name: String,
    },
    /// Let triggers and backfills start runs again
    Resume {
        /// Pipeline name
        #[arg(add = names())]
        name: String,
    },
    /// Return a pipeline, or all pipelines of a release, to the version that was active before.
    /// What the later versions have built becomes stale
    Rollback(RollbackArguments),
    /// Accept existing data as good without running anything: partitions that another tool has built,
    /// or what a rolled-back version or release has built
    Adopt(AdoptArguments),
    /// List the releases that `dagmar deploy DIR` has made
    Releases,
    /// Remove a pipeline with its versions and the records of its partitions. Its runs are kept
    #[command(visible_alias = "remove")]
    Rm {
        /// Pipeline name
        #[arg(add = names())]
        name: String,
    },
}

#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("subject").args(["name", "release"]).required(true))]
pub struct RollbackArguments {
    /// Pipeline name
    #[arg(add = names())]
    name: Option<String>,
    /// Version to make current [default: the one that was active before the current version]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    to: Option<u32>,
    /// Undo a whole release instead [default: the latest that has not been rolled back]
    #[arg(long, value_name = "N", conflicts_with = "to")]
    #[expect(
        clippy::option_option,
        reason = "this is how clap declares an optional value"
    )]
    release: Option<Option<u32>>,
    /// Allow another period or time zone. The pipeline then forgets which partitions are built
    #[arg(long)]
    reset: bool,
}

#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("target").args(["partitions", "version", "release"]).required(true))]
#[command(group = ArgGroup::new("range")
    .args(["message", "key", "replace", "undo", "dry_run"])
    .multiple(true)
    .conflicts_with_all(["version", "release"]))]
pub struct AdoptArguments {
    /// Pipeline name
    #[arg(add = names(), required_unless_present = "release", conflicts_with = "release")]
    name: Option<String>,
    /// Partitions to adopt, including both ends, such as 2021-01-01..2026-10-31
    #[arg(value_name = "FROM..TO")]
    partitions: Option<String>,
    /// Instead of a range, adopt what this rolled-back version has built
    #[arg(long, value_name = "N")]
    version: Option<u32>,
    /// Instead of one pipeline, adopt what all versions of this rolled-back release have built
    #[arg(long, value_name = "N")]
    release: Option<u32>,
    /// Where the data of the range comes from
    #[arg(short, long, value_name = "TEXT")]
    #[arg(required_unless_present_any = ["undo", "dry_run", "version", "release"])]
    message: Option<String>,
    /// Only the partitions with this key, such as one customer. Can be repeated
    #[arg(long, value_name = "KEY")]
    key: Vec<String>,
    /// Also adopt failed and stale partitions, with the data that they have now
    #[arg(long, conflicts_with = "undo")]
    replace: bool,
    /// Make adopted partitions missing again. What was built on them becomes stale
    #[arg(long)]
    undo: bool,
    /// Count the partitions, without changing them
    #[arg(long)]
    dry_run: bool,
}

/// The result of an action, in both output formats.
struct Report {
    json: Json,
    lines: Vec<String>,
}

pub fn execute(session: &Session, arguments: &PipelineArguments) -> CommandResult {
    let service = session.pipelines("dagmar pipeline")?;
    let report = match &arguments.action {
        PipelineAction::Ls => {
            let pipelines = service.list_pipelines()?;
            if pipelines.is_empty() && arguments.output == OutputFormat::Table {
                session.hint("no pipelines yet; deploy one with `dagmar deploy FILE`");
                return Ok(Exit::Success);
            }
            Report {
                json: pipelines.iter().map(render::summary_json).collect(),
                lines: render::table(&pipelines, &session.out),
            }
        }
        PipelineAction::Show {
            name,
            partitions,
            key,
        } => show(session, service, name, partitions.as_deref(), key)?,
        PipelineAction::Diff { name, left, right } => diff(service, name, *left, *right)?,
        PipelineAction::Pause { name } => set_paused(session, service, name, true)?,
        PipelineAction::Resume { name } => set_paused(session, service, name, false)?,
        PipelineAction::Rollback(rollback) => match &rollback.name {
            Some(name) => roll_back(session, service, name, rollback)?,
            None => roll_back_release(session, service, rollback)?,
        },
        PipelineAction::Adopt(arguments) => adopt(session, service, arguments)?,
        PipelineAction::Releases => {
            let all = service
                .call_idempotent(v1::ListReleasesRequest {})?
                .releases;
            Report {
                json: all.iter().map(releases::json).collect(),
                lines: releases::table(&all, &session.out),
            }
        }
        PipelineAction::Rm { name } => remove(session, service, name)?,
    };

    match arguments.output {
        OutputFormat::Json => print_json(&report.json)?,
        OutputFormat::Table => print_lines(report.lines)?,
    }
    Ok(Exit::Success)
}

fn show(
    session: &Session,
    service: &Client,
    name: &str,
    partitions: Option<&str>,
    keys: &[String],
) -> Result<Report, Error> {
    let found = service.call_idempotent(v1::GetPipelineRequest {
        name: name.to_owned(),
        partitions: partitions.unwrap_or_default().to_owned(),
        dimension_keys: keys.to_vec(),
        include_spans: false,
    })?;

    let lines = render::details(&found, &session.out);
    Ok(Report {
        json: render::details_json(&found),
        lines: lines.iter().map(|line| session.suggesting(line)).collect(),
    })
}

fn diff(service: &Client, name: &str, left: u32, right: Option<u32>) -> Result<Report, Error> {
    let diff = service.call_slow(v1::DiffPipelineVersionsRequest {
        name: name.to_owned(),
        left_version: left,
        // 0 selects the current version.
        right_version: right.unwrap_or_default(),
    })?;

    let mut lines: Vec<String> = diff.changes.iter().map(|line| escaped(line)).collect();
    for file in diff.files.iter().filter(|file| !file.text_diff.is_empty()) {
        lines.extend([String::new(), escaped(&file.name)]);
        for line in file.text_diff.lines() {
            lines.push(format!("  {}", escaped(line)));
        }
    }

    let files: Vec<_> = diff
        .files
        .iter()
        .map(|file| json!({ "name": file.name, "text_diff": file.text_diff }))
        .collect();
    Ok(Report {
        json: json!({ "changes": diff.changes, "files": files }),
        lines,
    })
}

fn set_paused(
    session: &Session,
    service: &Client,
    name: &str,
    paused: bool,
) -> Result<Report, Error> {
    let request = v1::PausePipelineRequest {
        name: name.to_owned(),
        paused,
    };
    let pipeline = service
        .call_idempotent(request)?
        .pipeline
        .unwrap_or_default();
    let name = escaped(name);
    let lines = if paused {
        let line = format!("paused {name}; to continue: dagmar pipeline resume {name}");
        vec![session.suggesting(&line)]
    } else {
        render::report(format!("resumed {name}"), &[], &pipeline)
    };
    let json = render::summary_json(&pipeline);
    Ok(Report { json, lines })
}

fn roll_back(
    session: &Session,
    service: &Client,
    name: &str,
    arguments: &RollbackArguments,
) -> Result<Report, Error> {
    let v1::RollBackPipelineResponse {
        pipeline,
        changes,
        rolled_back,
    } = service.call_slow(v1::RollBackPipelineRequest {
        name: name.to_owned(),
        // 0 selects the version that was active before.
        version: arguments.to.unwrap_or_default(),
        reset: arguments.reset,
        request_id: request_id_bytes(new_request_id()?),
    })?;

    warn_of_stale_aliases(session);

    let pipeline = pipeline.unwrap_or_default();
    let version = render::version_number(&pipeline);
    let headline = format!("rolled {} back to version {version}", escaped(name));
    let mut lines = render::report(headline, &changes, &pipeline);
    for line in rolled_back::lines(&rolled_back, None, &[]) {
        lines.push(session.suggesting(&line));
    }
    Ok(Report {
        json: json!({
            "pipeline": render::summary_json(&pipeline),
            "changes": changes,
            "rolled_back": rolled_back::json(&rolled_back),
        }),
        lines,
    })
}

/// No backfill moves an alias, so the commands that a rollback suggests do not repair these.
fn warn_of_stale_aliases(session: &Session) {
    // The rollback has happened, and must be reported even if this fails.
    let Ok(aliases) = session.service.aliases(v1::ListAliasesRequest::default()) else {
        return;
    };
    let names: Vec<&str> = aliases
        .iter()
        .filter(|alias| alias.problem.as_ref().is_some_and(|problem| problem.stale))
        .map(|alias| alias.name.as_str())
        .collect();
    if !names.is_empty() {
        session.warn(format!(
            "stale aliases: {}; move each with `dagmar catalog alias NAME RUN` before you rebuild its readers",
            names.join(", ")
        ));
    }
}

fn roll_back_release(
    session: &Session,
    service: &Client,
    arguments: &RollbackArguments,
) -> Result<Report, Error> {
    let response = service.call_slow(v1::RollBackReleaseRequest {
        number: arguments.release.flatten(),
        reset: arguments.reset,
        request_id: request_id_bytes(new_request_id()?),
    })?;
    session.warn_all(&response.warnings);
    warn_of_stale_aliases(session);

    let lines = releases::rollback(&response);
    Ok(Report {
        json: releases::rollback_json(&response),
        lines: lines.iter().map(|line| session.suggesting(line)).collect(),
    })
}

fn adopt(session: &Session, service: &Client, arguments: &AdoptArguments) -> Result<Report, Error> {
    let request = v1::AdoptRequest {
        pipeline: arguments.name.clone().unwrap_or_default(),
        partitions: arguments.partitions.clone().unwrap_or_default(),
        version: arguments.version,
        release: arguments.release,
        dimension_keys: arguments.key.clone(),
        reason: arguments.message.clone().unwrap_or_default(),
        replace: arguments.replace,
        undo: arguments.undo,
        dry_run: arguments.dry_run,
    };
    let response = service.call_slow(request.clone())?;
    session.warn_all(&response.warnings);

    let lines = adoptions::report(&request, &response);
    Ok(Report {
        json: json!(response),
        lines: lines.iter().map(|line| session.suggesting(line)).collect(),
    })
}

fn remove(session: &Session, service: &Client, name: &str) -> Result<Report, Error> {
    // Not repeated: a second call would report that the pipeline does not exist.
    let request = v1::RemovePipelineRequest { name: name.into() };
    let warnings = service.call(request)?.warnings;
    session.warn_all(&warnings);
    Ok(Report {
        json: json!({ "name": name, "warnings": warnings }),
        lines: vec![format!("removed pipeline {}", escaped(name))],
    })
}
