//! `dagmar pipeline`: inspects and manages deployed pipelines.

use clap::{Args, Subcommand};
use dagmar_api::PipelineService;
use dagmar_common::error::Error;
use dagmar_proto::v1;
use serde_json::{Value as Json, json};

use crate::completion::pipelines as names;
use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::OutputFormat;
use crate::render::pipelines as render;
use crate::render::text::escaped;
use crate::session::{Session, print_json, print_lines};

#[derive(Clone, Debug, Args)]
pub struct PipelineArguments {
    #[command(subcommand)]
    pub action: PipelineAction,
    /// Output format
    #[arg(short, long, global = true, value_enum, default_value_t = OutputFormat::Table)]
    pub output: OutputFormat,
}

#[derive(Clone, Debug, Subcommand)]
pub enum PipelineAction {
    /// List deployed pipelines with their last result and next run
    #[command(visible_alias = "list")]
    Ls,
    /// Show the triggers, parameters, versions, partitions and backfills of a pipeline
    Show {
        /// Pipeline name
        #[arg(add = names())]
        name: String,
        /// Partitions to show [default: the latest 31]
        #[arg(long, value_name = "FROM..TO")]
        partitions: Option<String>,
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
    /// Make an earlier version current, with its code and its parameters
    Rollback {
        /// Pipeline name
        #[arg(add = names())]
        name: String,
        /// Version to make current [default: the one before the current version]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        to: Option<u32>,
    },
    /// Remove a pipeline with its versions and backfills. Its runs are kept
    #[command(visible_alias = "remove")]
    Rm {
        /// Pipeline name
        #[arg(add = names())]
        name: String,
    },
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
        PipelineAction::Show { name, partitions } => {
            show(session, service, name, partitions.as_deref())?
        }
        PipelineAction::Diff { name, left, right } => diff(service, name, *left, *right)?,
        PipelineAction::Pause { name } => pause(session, service, name)?,
        PipelineAction::Resume { name } => resume(service, name)?,
        PipelineAction::Rollback { name, to } => roll_back(service, name, *to)?,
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
    service: &dyn PipelineService,
    name: &str,
    partitions: Option<&str>,
) -> Result<Report, Error> {
    let found = service.pipeline(v1::GetPipelineRequest {
        name: name.to_owned(),
        partitions: partitions.unwrap_or_default().to_owned(),
    })?;

    let lines = render::details(&found, &session.out);
    Ok(Report {
        json: render::details_json(&found),
        lines: lines.iter().map(|line| session.suggesting(line)).collect(),
    })
}

fn diff(
    service: &dyn PipelineService,
    name: &str,
    left: u32,
    right: Option<u32>,
) -> Result<Report, Error> {
    let diff = service.diff_versions(v1::DiffPipelineVersionsRequest {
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

fn pause(session: &Session, service: &dyn PipelineService, name: &str) -> Result<Report, Error> {
    let pipeline = service.pause_pipeline(name, true)?;
    let name = escaped(name);
    let line = format!("paused {name}; to continue: dagmar pipeline resume {name}");
    Ok(Report {
        json: render::summary_json(&pipeline),
        lines: vec![session.suggesting(&line)],
    })
}

fn resume(service: &dyn PipelineService, name: &str) -> Result<Report, Error> {
    let pipeline = service.pause_pipeline(name, false)?;
    let headline = format!("resumed {}", escaped(name));
    Ok(Report {
        json: render::summary_json(&pipeline),
        lines: render::report(headline, &[], &pipeline),
    })
}

fn roll_back(service: &dyn PipelineService, name: &str, to: Option<u32>) -> Result<Report, Error> {
    let v1::RollBackPipelineResponse { pipeline, changes } =
        service.roll_back(v1::RollBackPipelineRequest {
            name: name.to_owned(),
            // 0 selects the version before the current one.
            version: to.unwrap_or_default(),
            // The client generates the id.
            request_id: Vec::new(),
        })?;

    let pipeline = pipeline.unwrap_or_default();
    let version = render::version_number(&pipeline);
    let headline = format!("rolled {} back to version {version}", escaped(name));
    Ok(Report {
        json: json!({ "pipeline": render::summary_json(&pipeline), "changes": changes }),
        lines: render::report(headline, &changes, &pipeline),
    })
}

fn remove(session: &Session, service: &dyn PipelineService, name: &str) -> Result<Report, Error> {
    let warnings = service.remove_pipeline(name)?.warnings;
    for warning in &warnings {
        session.notices().warn(warning);
    }
    Ok(Report {
        json: json!({ "name": name, "warnings": warnings }),
        lines: vec![format!("removed pipeline {}", escaped(name))],
    })
}
