//! Exports a pipeline to another engine: writes its workflow file, and uploads the run plan.
//!
//! `dagmar compile --to` calls this, and so does `dagmar run` if the configuration selects Argo or
//! Step Functions. The plan is an ordinary submission, with its code, in a shared store. Each
//! container of the workflow runs `dagmar execute-step`, which fetches the plan by its hash.

use std::path::Path;

use dagmar_compiler::export::{ExportRequest, exporter};
use dagmar_compiler::{CompiledPipeline, ExportTarget, PipelineSource};
use dagmar_standalone::exported::{ExportPlan, ExportStore};
use dagmar_storage::files;
use dagmar_submission::SubmissionBuilder;
use dagmar_types::error::{Code, Error, shell_quote};
use dagmar_types::formatting::format_count;
use dagmar_types::graph::{self, CompositeMode, Graph, Parameter};
use dagmar_types::ids::Digest;
use dagmar_types::logical_time::skipped_period_warning;
use dagmar_types::value::Value;
use serde_json::json;

use crate::exit::Exit;
use crate::failure::{CommandResult, Failure};
use crate::options::OutputFormat;
use crate::render::text::escaped;
use crate::session::{BaseSession, print_line};

/// Exports a pipeline for the engine that the configuration selects, to the given file or the
/// configured one. `requested_engine` comes from the command line. `format` is the format
/// in which the file name is printed.
pub fn export(
    session: &BaseSession,
    builder: SubmissionBuilder<'_>,
    source: &PipelineSource,
    compiled: &CompiledPipeline,
    requested_engine: Option<&str>,
    output: Option<&Path>,
    format: OutputFormat,
) -> CommandResult {
    let engine = selected_engine(compiled, requested_engine)?;
    session.place_check(source, compiled).for_export(engine)?;
    // The check has refused a configuration without one.
    let store = compiled.configuration.shared_store().unwrap_or_default();

    let mut graph =
        graph::decode(&compiled.graph).map_err(|error| Error::from_cause(Code::Internal, error))?;
    let is_scheduled = graph.settings.triggers.schedule.is_some();
    set_defaults(&mut graph, compiled, is_scheduled)?;
    run_streams_as_lists(&mut graph);
    if let Some(warning) = skipped_period_warning(&graph.settings, dagmar_daemon::clock::wall()) {
        session.warn(warning);
    }

    let export_store = ExportStore::open(store, &session.state()?.catalog())?;
    let plan = upload_plan(builder, &export_store, engine, compiled, &graph)?;

    let name = if graph.name.is_empty() {
        source.file.display().to_string()
    } else {
        graph.name.clone()
    };
    let request = ExportRequest {
        graph: &graph,
        name: &name,
        store,
        plan,
    };
    let workflow = exporter(engine).render(request);

    let output = output.unwrap_or(Path::new(engine.output_file()));
    files::replace(
        &session.project.working_dir().join(output),
        workflow.as_bytes(),
    )?;
    let file = output.display().to_string();
    report_written(session, &file, compiled.step_count as u64, format)?;

    let next = exporter(engine).submit_command(&shell_quote(&file), is_scheduled);
    session.hint(&format!("  next   {next}"));
    Ok(Exit::Success)
}

/// The engine of the configuration, which must be the `requested` one.
fn selected_engine<'a>(
    compiled: &'a CompiledPipeline,
    requested: Option<&str>,
) -> Result<&'a ExportTarget, Error> {
    if let Some(engine) = compiled.configuration.export_target()
        && requested.is_none_or(|name| name == engine.name())
    {
        return Ok(engine);
    }

    let name = requested.unwrap_or("another engine");
    let message = format!("the configuration does not select {name}");
    let settings = match requested {
        Some("Step Functions") => "type: step-functions, cluster: …, task_definition: …",
        _ => "type: argo, image: python:3.12",
    };
    Err(Error::new(Code::Usage, message)
        .with_detail("exporting requires an executor that specifies where steps run")
        .with_help(format!(
            "executor: {{{settings}}}    in the configuration file"
        )))
}

/// Makes the values of the parameters the defaults of the workflow's inputs.
fn set_defaults(
    graph: &mut Graph,
    compiled: &CompiledPipeline,
    is_scheduled: bool,
) -> Result<(), Error> {
    let chosen_partition = chosen_partition_parameter(graph, compiled);
    if is_scheduled && let Some(name) = &chosen_partition {
        let message = format!("{name} cannot be set: each scheduled run has its own partition");
        return Err(Error::new(Code::Usage, message));
    }

    for (name, value) in &compiled.parameters {
        // A bound parameter, such as the partition, gets its value from the logical time of each
        // run. Today's value must not become its default, unless the user has chosen that value.
        if !graph.settings.binds(name) || chosen_partition.as_deref() == Some(&**name) {
            set_default(graph, name, value);
        }
    }
    Ok(())
}

/// The name of the partition parameter, if the user has given it a value.
fn chosen_partition_parameter(graph: &Graph, compiled: &CompiledPipeline) -> Option<String> {
    let partitioning = graph.settings.partition.as_ref()?;
    // The compiler leaves a notice if it has picked the partition itself.
    let mut values = compiled.parameters.iter();
    let has_value = values.any(|(name, _)| **name == *partitioning.name);
    let is_chosen = has_value && compiled.partition_notice.is_none();
    is_chosen.then(|| partitioning.name.clone())
}

/// Makes a command-line value the default of the workflow's input.
fn set_default(graph: &mut Graph, name: &str, value: &Value) {
    let default = Some(value.clone());
    match graph
        .parameters
        .iter_mut()
        .find(|parameter| parameter.name == name)
    {
        Some(declared) => declared.default = default,
        None => graph.parameters.push(Parameter {
            name: name.to_owned(),
            default,
            ..Parameter::default()
        }),
    }
}

fn report_written(
    session: &BaseSession,
    file: &str,
    step_count: u64,
    format: OutputFormat,
) -> Result<(), Failure> {
    let steps = format_count(step_count, "step");
    let line = format!("{}: {steps}", escaped(file));
    match format {
        OutputFormat::Table => print_line(line)?,
        OutputFormat::Json => {
            session.hint(&line);
            session
                .response
                .print(&format!("{:#}\n", json!({ "written": file })))?;
        }
    }
    Ok(())
}

/// Builds the submission that all runs of the export share, and uploads it. Returns the plan's hash.
fn upload_plan(
    builder: SubmissionBuilder<'_>,
    store: &ExportStore,
    engine: &ExportTarget,
    compiled: &CompiledPipeline,
    graph: &Graph,
) -> Result<Digest, Error> {
    // Unlike `compiled.graph`, `graph` has the given values as its defaults, which a run can replace.
    let template = builder.build_export(CompiledPipeline {
        graph: graph::encode(graph).into(),
        parameters: Vec::new(),
        ..compiled.clone()
    })?;
    ExportPlan::upload(store, template, exporter(engine).inputs(graph))
}

/// Other engines start a map only when its list is complete, which gives the same result.
fn run_streams_as_lists(graph: &mut Graph) {
    for composite in &mut graph.composites {
        if let CompositeMode::Map { items, .. } = &mut composite.mode {
            items.stream = false;
        }
    }
}
