//! `dagmar lint`: checks a pipeline and reports everything found, without running it.

use std::io::Write;
use std::path::PathBuf;

use clap::Args;
use dagmar_common::error::Code;
use dagmar_common::record::display;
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
    let config = arguments.parameters.config.as_deref();
    let source = source::collect(
        session,
        "lint",
        arguments.file.as_deref(),
        &arguments.parameters,
    );
    if let Some(config) = config
        && arguments.output == OutputFormat::Table
    {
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

    // A Python program that cannot be loaded is a finding like any other, so JSON readers get the
    // usual report instead of an error object.
    let mut source = match source {
        Err(error) if error.code == Code::BadPipeline && arguments.output == OutputFormat::Json => {
            let file = arguments.file.as_deref().map(|file| file.to_string_lossy());
            print_json(&json_report(
                file.as_deref(),
                None,
                &[json_of_program_error(&error)],
            ))?;
            return Ok(Exit::Usage);
        }
        source => source?,
    };

    source.is_graph_only = true;
    let file = source.file.display().to_string();
    let (diagnostics, steps) = match source.compile() {
        Ok(compiled) => (compiled.warnings, Some(compiled.step_count)),
        Err(diagnostics) if arguments.output == OutputFormat::Table => {
            return Err(Failure::Rejected(diagnostics));
        }
        Err(diagnostics) => (diagnostics, None),
    };

    let mut out = stdout();
    match (arguments.output, steps) {
        (OutputFormat::Json, _) => {
            let json = json_report(Some(&file), steps, &json_of_diagnostics(&diagnostics));
            writeln!(out, "{json:#}")?;
        }
        (OutputFormat::Table, steps) => {
            let text = terminal::colored(session.out.has_color, |color| diagnostics.render(color));
            out.write_all(text.as_bytes())?;
            let steps = display::format_count(steps.unwrap_or(0) as u64, "step");
            writeln!(out, "{}: {steps}, no errors", escaped(&file))?;
        }
    }

    out.flush()?;
    Ok(if steps.is_some() {
        Exit::Success
    } else {
        Exit::Usage
    })
}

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
