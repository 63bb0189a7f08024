//! `dagmar pipeline`: inspects and manages deployed pipelines.

use clap::{Args, Subcommand};
use dagmar_proto::v1;
use serde_json::json;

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

pub fn execute(session: &Session, arguments: &PipelineArguments) -> CommandResult {
    let service = session.pipelines("dagmar pipeline")?;
    let (json, lines) = match &arguments.action {
        PipelineAction::Ls => {
            let pipelines = service.list_pipelines()?;
            if pipelines.is_empty() && arguments.output == OutputFormat::Table {
                session.hint("no pipelines yet; deploy one with `dagmar deploy FILE`");
                return Ok(Exit::Success);
            }
            let json = pipelines.iter().map(render::summary_json).collect();
            (json, render::table(&pipelines, &session.out))
        }
        PipelineAction::Show { name, partitions } => {
            let partitions = partitions.clone().unwrap_or_default();
            let found = service.pipeline(v1::GetPipelineRequest {
                name: name.clone(),
                partitions,
            })?;
            let lines = render::details(&found, &session.out);
            (
                render::details_json(&found),
                lines.iter().map(|it| session.suggesting(it)).collect(),
            )
        }
        PipelineAction::Diff { name, left, right } => {
            let diff = service.diff_versions(v1::DiffPipelineVersionsRequest {
                name: name.clone(),
                left_version: *left,
                right_version: right.unwrap_or_default(),
            })?;
            let mut lines: Vec<String> = diff.changes.iter().map(|line| escaped(line)).collect();
            for file in diff.files.iter().filter(|file| !file.text_diff.is_empty()) {
                lines.extend([String::new(), escaped(&file.name)]);
                lines.extend(
                    file.text_diff
                        .lines()
                        .map(|line| format!("  {}", escaped(line))),
                );
            }

            let file = |it: &v1::Cause| json!({ "name": it.name, "text_diff": it.text_diff });
            let files: Vec<_> = diff.files.iter().map(file).collect();
            (json!({ "changes": diff.changes, "files": files }), lines)
        }
        PipelineAction::Pause { name } => {
            let pipeline = service.pause_pipeline(name, true)?;
            let name = escaped(name);
            let line = session.suggesting(&format!(
                "paused {name}; to continue: dagmar pipeline resume {name}"
            ));
            (render::summary_json(&pipeline), vec![line])
        }
        PipelineAction::Resume { name } => {
            let pipeline = service.pause_pipeline(name, false)?;
            let headline = format!("resumed {}", escaped(name));
            (
                render::summary_json(&pipeline),
                render::report(headline, &[], &pipeline),
            )
        }
        PipelineAction::Rollback { name, to } => {
            let v1::RollBackPipelineResponse { pipeline, changes } =
                service.roll_back(v1::RollBackPipelineRequest {
                    name: name.clone(),
                    version: to.unwrap_or_default(),
                    request_id: Vec::new(),
                })?;
            let pipeline = pipeline.unwrap_or_default();
            let version = render::version_number(&pipeline);
            let headline = format!("rolled {} back to version {version}", escaped(name));
            let json = json!({ "pipeline": render::summary_json(&pipeline), "changes": changes });
            (json, render::report(headline, &changes, &pipeline))
        }
        PipelineAction::Rm { name } => {
            let warnings = service.remove_pipeline(name)?.warnings;
            for warning in warnings.iter() {
                session.notices().warn(warning);
            }
            let line = format!("removed pipeline {}", escaped(name));
            (json!({ "name": name, "warnings": warnings }), vec![line])
        }
    };

    match arguments.output {
        OutputFormat::Json => print_json(&json)?,
        OutputFormat::Table => print_lines(lines)?,
    }
    Ok(Exit::Success)
}
