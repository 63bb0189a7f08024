//! `dagmar lint`: checks a pipeline and reports everything found, without running it.

use std::io::Write;
use std::path::PathBuf;

use clap::Args;
use dagmar_common::error::{Code, Error};
use dagmar_common::record::display;
use dagmar_compiler::PipelineSource;
use serde_json::{Value as Json, json};

use crate::exit::Exit;
use crate::failure::{CommandResult, Failure};
use crate::options::{OutputFormat, ParameterArguments};
use crate::render::error::{json_of_diagnostics, json_of_program_error};
use crate::render::text::escaped;
use crate::session::{BaseSession, print_json, print_lines};
use crate::source;
use crate::terminal::{self, stdout};

#[derive(Clone, Debug, Args)]
pub struct LintArguments {
    /// Pipeline file: YAML, `flow.py` or `flow.py:NAME` [default: pipeline.yaml or pipeline.py]
    pub file: Option<PathBuf>,
    #[command(flatten)]
    pub parameters: ParameterArguments,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    pub output: OutputFormat,
}

pub fn execute(session: &BaseSession, arguments: &LintArguments) -> CommandResult {
    let file = arguments.file.as_deref();
    let source = source::collect(session, "lint", file, &arguments.parameters);
    let source = source.map(|source| PipelineSource {
        is_graph_only: true,
        ..source
    });
    // The two formats differ in which errors of `collect` end the command.
    match arguments.output {
        OutputFormat::Table => lint_as_text(session, arguments, source),
        OutputFormat::Json => lint_as_json(arguments, source),
    }
}

fn lint_as_text(
    session: &BaseSession,
    arguments: &LintArguments,
    source: Result<PipelineSource, Error>,
) -> CommandResult {
    if let Some(config) = &arguments.parameters.config {
        print_services(session, config)?;
        // Without a pipeline, only the configuration is checked.
        if arguments.file.is_none()
            && source
                .as_ref()
                .is_err_and(|error| error.code == Code::NoPipelineFile)
        {
            return Ok(Exit::Success);
        }
    }

    let source = source?;
    let compiled = source.compile().map_err(Failure::Rejected)?;
    let warnings = terminal::colored(session.out.has_color, |color| {
        compiled.warnings.render(color)
    });
    let file = source.file.display().to_string();
    let steps = display::format_count(compiled.step_count as u64, "step");

    let mut out = stdout();
    out.write_all(warnings.as_bytes())?;
    writeln!(out, "{}: {steps}, no errors", escaped(&file))?;
    out.flush()?;
    Ok(Exit::Success)
}

fn lint_as_json(arguments: &LintArguments, source: Result<PipelineSource, Error>) -> CommandResult {
    let source = match source {
        Ok(source) => source,
        // A Python program that cannot be loaded is a finding like any other, so JSON readers get
        // the usual report instead of an error object.
        Err(error) if error.code == Code::BadPipeline => {
            let file = arguments.file.as_deref().map(|file| file.to_string_lossy());
            let findings = [json_of_program_error(&error)];
            print_json(&json_report(file.as_deref(), None, &findings))?;
            return Ok(Exit::Usage);
        }
        Err(error) => return Err(error.into()),
    };

    let (diagnostics, steps, exit) = match source.compile() {
        Ok(compiled) => (compiled.warnings, Some(compiled.step_count), Exit::Success),
        Err(diagnostics) => (diagnostics, None, Exit::Usage),
    };
    let file = source.file.display().to_string();
    let findings = json_of_diagnostics(&diagnostics);
    print_json(&json_report(Some(&file), steps, &findings))?;
    Ok(exit)
}

/// `steps` is the number of steps, or None if the pipeline has errors.
fn json_report(file: Option<&str>, steps: Option<usize>, findings: &[Json]) -> Json {
    json!({ "file": file, "is_sound": steps.is_some(), "steps": steps, "findings": findings })
}

/// Prints the services that a configuration selects.
fn print_services(session: &BaseSession, file: &std::path::Path) -> Result<(), Failure> {
    let source = dagmar_submission::source::configuration(&session.project, Some(file));
    let (configuration, diagnostics) = source.read();
    if diagnostics.has_errors() {
        return Err(Failure::Rejected(diagnostics));
    }

    let services = configuration.explain();
    let files: Vec<String> = source
        .files
        .iter()
        .map(|file| file.display().to_string())
        .collect();
    let rows = [("files", files.join(", then "))]
        .into_iter()
        .chain(services);
    Ok(print_lines(
        rows.map(|(name, text)| format!("{name:<10}{text}")),
    )?)
}
