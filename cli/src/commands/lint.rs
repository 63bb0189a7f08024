//! `dagmar lint`: checks a pipeline and reports everything found, without running it.
//!
//! It refuses what `dagmar run` with the same arguments would refuse. That depends on where the
//! pipeline would run, such as this machine or a cluster.

use std::io::Write;
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use dagmar_compiler::places::Place;
use dagmar_compiler::{
    CompiledPipeline, Configuration, DiagnosticCode, Diagnostics, PipelineSource,
};
use dagmar_standalone::local_capacity;
use dagmar_submission::code_snapshot::CodeSnapshot;
use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::format_count;
use dagmar_types::graph::decode_settings;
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
    file: Option<PathBuf>,
    #[command(flatten)]
    parameters: ParameterArguments,
    /// Check for this place, without contacting it [default: where `dagmar run` would run]
    #[arg(long = "for", value_name = "PLACE", value_enum)]
    place: Option<LintPlace>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    output: OutputFormat,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LintPlace {
    /// A cluster, whichever services it allows
    Cluster,
    /// Report only what no place could run
    Any,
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
        OutputFormat::Json => lint_as_json(session, arguments, source),
    }
}

/// Compiles the pipeline, and checks it for its place.
fn check(
    session: &BaseSession,
    place: Option<LintPlace>,
    source: &PipelineSource,
) -> Result<CompiledPipeline, Failure> {
    let pipeline = source.compile()?;
    let check = session.place_check(source, &pipeline);
    let (verdict, is_uploaded) = match (place, &session.on) {
        (Some(LintPlace::Any), _) => (check.for_place(Place::Any), false),
        (Some(LintPlace::Cluster), _) | (None, Some(_)) => (check.for_place(Place::Cluster), true),
        (None, None) => (
            check.without_cluster(&local_capacity(None)),
            pipeline.configuration.export_target().is_some(),
        ),
    };
    verdict.map_err(|errors| Failure::Rejected(errors.merge(pipeline.warnings.clone())))?;

    if is_uploaded {
        let snapshot = CodeSnapshot::list(&session.project, &pipeline.graph, &pipeline.context)?;
        session.warn_all(snapshot.warnings());
    }
    if place.is_none() && session.on.is_some() {
        check_services(session, &pipeline)?;
    }
    Ok(pipeline)
}

/// Asks the cluster whether it allows the services of a run, if the run selects any.
fn check_services(session: &BaseSession, pipeline: &CompiledPipeline) -> Result<(), Failure> {
    let settings = decode_settings(&pipeline.graph).unwrap_or_default();
    if *pipeline.configuration == Configuration::default() && settings.notify.is_empty() {
        return Ok(());
    }

    let session = session.select(session.on.as_deref())?;
    let submission = session
        .submission_builder()
        .without_code(pipeline.clone())?;
    match session.service.plan_run(submission, None) {
        Ok(_) => Ok(()),
        // An outage says nothing about the pipeline.
        Err(error) if error.code.is_transient() => Err(error.into()),
        Err(Error { message, help, .. }) => {
            let help = (!help.is_empty()).then(|| help.join("; "));
            let errors = Diagnostics::file_error(DiagnosticCode::Unsupported, message, help);
            Err(Failure::Rejected(errors))
        }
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
    let compiled = check(session, arguments.place, &source)?;
    let warnings = terminal::colored(session.out.has_color, |color| {
        compiled.warnings.render(color)
    });
    let file = source.file.display().to_string();
    let steps = format_count(compiled.step_count as u64, "step");

    let mut out = stdout();
    out.write_all(warnings.as_bytes())?;
    writeln!(out, "{}: {steps}, no errors", escaped(&file))?;
    out.flush()?;
    Ok(Exit::Success)
}

fn lint_as_json(
    session: &BaseSession,
    arguments: &LintArguments,
    source: Result<PipelineSource, Error>,
) -> CommandResult {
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

    let (diagnostics, steps, exit) = match check(session, arguments.place, &source) {
        Ok(compiled) => (compiled.warnings, Some(compiled.step_count), Exit::Success),
        Err(Failure::Rejected(diagnostics)) => (diagnostics, None, Exit::Usage),
        Err(failure) => return Err(failure),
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
fn print_services(session: &BaseSession, file: &Path) -> Result<(), Failure> {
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
