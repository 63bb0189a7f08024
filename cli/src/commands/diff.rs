//! `dagmar diff`: shows where two runs first differ, and why.

use std::io::{self, Write};

use clap::Args;
use dagmar_proto::v1;
use serde_json::{Value as Json, json};

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::OutputFormat;
use crate::render::diff::line;
use crate::render::text::escaped;
use crate::session::{Session, print_json, stdout};

/// Steps that are printed as text; the others are counted.
const STEPS_MAX: u32 = 20;

#[derive(Clone, Debug, Args)]
pub struct DiffArguments {
    /// First run: an ID, a unique prefix or @latest
    #[arg(add = crate::completion::runs())]
    pub one: String,
    /// Second run
    #[arg(add = crate::completion::runs())]
    pub other: String,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    pub output: OutputFormat,
}

/// Exits with 0 if the results of all steps are equal and with 1 otherwise, like diff(1).
pub fn execute(session: &Session, arguments: &DiffArguments) -> CommandResult {
    let left = session.resolve_run("diff", &arguments.one)?;
    let right = session.resolve_run("diff", &arguments.other)?;
    let diff = session.service.diff(v1::DiffRunsRequest {
        left_run_id: left.to_string(),
        right_run_id: right.to_string(),
        max_steps: if arguments.output == OutputFormat::Json { u32::MAX } else { STEPS_MAX },
    })?;
    match arguments.output {
        OutputFormat::Json => print_json(&to_json(&diff))?,
        OutputFormat::Table => write_text(&mut stdout(), &format!("{left} and {right}"), &diff)?,
    }
    Ok(if diff.steps.is_empty() { Exit::Success } else { Exit::Failed })
}

fn write_text(out: &mut impl Write, runs: &str, diff: &v1::DiffRunsResponse) -> io::Result<()> {
    match diff.steps.first() {
        None => writeln!(out, "{runs} have the same results")?,
        Some(first) => writeln!(out, "{runs} first differ in {}", escaped(&first.path))?,
    }
    if !diff.causes.is_empty() {
        writeln!(out, "\ndifferences before the first step")?;
        diff.causes.iter().try_for_each(|cause| writeln!(out, "{}", line(cause)))?;
    } else if !diff.steps.is_empty() {
        let reason =
            "the step is not deterministic,\nor it read an input that Dagmar does not track";
        writeln!(out, "\nno earlier difference found: {reason}")?;
    }
    for step in &diff.steps {
        writeln!(out, "\n{}", escaped(&step.path))?;
        step.differences.iter().try_for_each(|it| writeln!(out, "{}", line(it)))?;
    }
    if diff.omitted_step_count > 0 {
        writeln!(out, "\nand {} more steps", diff.omitted_step_count)?;
    }
    out.flush()
}

fn to_json(diff: &v1::DiffRunsResponse) -> Json {
    let list = |differences: &[v1::Difference]| -> Json {
        let entry = |it: &v1::Difference| json!({ "subject": it.subject, "left": it.left, "right": it.right });
        differences.iter().map(entry).collect()
    };
    let steps = diff.steps.iter();
    let steps = steps.map(|it| json!({ "path": it.path, "differences": list(&it.differences) }));
    json!({
        "causes": list(&diff.causes),
        "steps": steps.collect::<Json>(),
        "omitted_steps": diff.omitted_step_count,
    })
}
