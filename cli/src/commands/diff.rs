//! `dagmar diff`: shows where two runs first differ, and why.

use clap::Args;
use dagmar_proto::v1;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::OutputFormat;
use crate::render::diff as render;
use crate::render::text::escaped;
use crate::session::{Session, print_json, print_lines};

/// Steps that are printed as text; the others are counted.
const STEPS_MAX: u32 = 20;

#[derive(Clone, Debug, Args)]
pub struct DiffArguments {
    /// First run: an ID, a unique prefix or @latest
    #[arg(add = crate::completion::runs())]
    one: String,
    /// Second run
    #[arg(add = crate::completion::runs())]
    other: String,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    output: OutputFormat,
}

/// Exits with 0 if the results of all steps are equal and with 1 if they differ, like diff(1). If
/// neither is certain, it exits like a reproduction that is not verified.
pub fn execute(session: &Session, arguments: &DiffArguments) -> CommandResult {
    let left = session.resolve_run("diff", &arguments.one)?;
    let right = session.resolve_run("diff", &arguments.other)?;
    let diff = session.service.diff(v1::DiffRunsRequest {
        left_run_id: left.to_string(),
        right_run_id: right.to_string(),
        max_steps: if arguments.output == OutputFormat::Json {
            u32::MAX
        } else {
            STEPS_MAX
        },
    })?;
    match arguments.output {
        OutputFormat::Json => print_json(&render::to_json(&diff))?,
        OutputFormat::Table => {
            print_lines(render::lines(&format!("{left} and {right}"), &diff))?;
            if let Some(step) = diff.untraced_steps.first() {
                session.hint(&format!(
                    "{} was not traced in both runs; `dagmar run --trace` records what steps read",
                    escaped(step)
                ));
            }
        }
    }

    Ok(if !diff.steps.is_empty() {
        Exit::Failed
    } else if render::is_complete(&diff) {
        Exit::Success
    } else {
        Exit::NotVerified
    })
}
