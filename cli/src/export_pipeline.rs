//! Exports a pipeline to another engine: writes its workflow file, and uploads the run plan.
//!
//! `dagmar compile --to` calls this, and so does `dagmar run` if the configuration selects Argo or
//! Step Functions. The plan names the graph and a snapshot of the code in a shared store. Each
//! container of the workflow runs `dagmar execute-step`, which fetches the plan by its hash.

use std::path::Path;

use dagmar_common::context::RunContext;
use dagmar_common::error::{Code, Error, sanitize, shell_quote};
use dagmar_common::graph::{self, Graph, Parameter, SecretSource};
use dagmar_common::ids::Digest;
use dagmar_common::record::display;
use dagmar_common::value::Value;
use dagmar_compiler::{CompiledPipeline, ExportTarget, PipelineSource, graph_file};
use dagmar_export::{ExportRequest, Limitation, Unsupported, exporter};
use dagmar_standalone::exported::{ExportPlan, ExportStore};
use dagmar_storage::files;
use dagmar_submission::code_snapshot::{self, CodeSnapshot};
use dagmar_submission::{pass_env, run_context};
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
    source: &PipelineSource,
    compiled: &CompiledPipeline,
    requested_engine: Option<&str>,
    output: Option<&Path>,
    format: OutputFormat,
) -> CommandResult {
    let engine = selected_engine(compiled, requested_engine)?;
    let store = shared_store(compiled)?;

    let mut graph = graph::decode(&compiled.graph)
        .map_err(|error| Error::new(Code::Internal, error.to_string()))?;
    let is_scheduled = graph.settings.triggers.schedule.is_some();
    set_defaults(&mut graph, compiled, is_scheduled)?;
    if is_scheduled {
        check_defaults(&graph)?;
    }

    let export_store = ExportStore::open(store, &session.state()?.catalog())?;
    let plan = upload_plan(session, &export_store, compiled, &graph)?;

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
    let workflow = exporter(engine)
        .export(request)
        .map_err(|unsupported| unsupported_error(source, engine, &unsupported))?;
    report_ignored_keys(session, engine, &graph);
    pass_env::report_stored(compiled, &session.notices());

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

fn shared_store(compiled: &CompiledPipeline) -> Result<&str, Error> {
    compiled.configuration.shared_store().ok_or_else(|| {
        Error::new(Code::Usage, "the configuration has no shared store")
            .with_detail("steps run in separate containers and exchange results through a bucket")
            .with_help("run_log_store: {type: s3, bucket: NAME}    in the configuration file")
    })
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
    let is_chosen = compiled.context.partition.is_some() && compiled.partition_notice.is_none();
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

/// Requires a default for each parameter, because a schedule starts runs without arguments.
fn check_defaults(graph: &Graph) -> Result<(), Error> {
    let missing = graph
        .parameters
        .iter()
        .find(|parameter| parameter.default.is_none() && !parameter.is_bound);
    let Some(missing) = missing else {
        return Ok(());
    };

    let message = format!(
        "parameter `{}` needs a default because the pipeline has a schedule",
        sanitize(&missing.name)
    );
    Err(Error::new(Code::Usage, message)
        .with_help("parameters: {NAME: {default: VALUE}}    in the pipeline"))
}

fn report_ignored_keys(session: &BaseSession, engine: &ExportTarget, graph: &Graph) {
    let engine = engine.name();
    let tasks = &graph.tasks;
    if tasks.iter().any(|task| task.cache.is_some()) {
        session.notices().info(format!(
            "`cache` has no effect on {engine}: its steps are traced, and always run"
        ));
    }
    if tasks.iter().any(|task| task.resident_function().is_some()) {
        session.notices().info(format!(
            "`reuse` has no effect on {engine}: each item runs in a container of its own"
        ));
    }
}

fn report_written(
    session: &BaseSession,
    file: &str,
    step_count: u64,
    format: OutputFormat,
) -> Result<(), Failure> {
    let steps = display::format_count(step_count, "step");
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

/// Lists each step that the engine does not support, with its source location.
fn unsupported_error(
    source: &PipelineSource,
    engine: &ExportTarget,
    unsupported: &[Unsupported],
) -> Error {
    let file = source.file.display().to_string();
    let text = source
        .text
        .clone()
        .or_else(|| std::fs::read_to_string(&source.file).ok());
    let message = format!(
        "{} cannot run all steps of {}",
        engine.name(),
        sanitize(&file)
    );
    let mut error = Error::new(Code::Usage, message);
    for Unsupported {
        element,
        limitation,
    } in unsupported
    {
        let Limitation { reason, help } = limitation;
        let location = text
            .as_ref()
            .and_then(|text| element.location(&file, text))
            .map(|location| format!("{}:{}:{}: ", location.file, location.line, location.column));
        let detail = format!(
            "{}`{}` {reason}",
            location.unwrap_or_default(),
            sanitize(element.name())
        );
        error = error.with_detail(detail);
        if !error.help.iter().any(|other| other == help) {
            error = error.with_help(*help);
        }
    }
    error
}

/// Uploads the project's files, the graph and the plan that names both. Returns the plan's hash.
fn upload_plan(
    session: &BaseSession,
    export_store: &ExportStore,
    compiled: &CompiledPipeline,
    graph: &Graph,
) -> Result<Digest, Error> {
    let mut context = upload_code(session, export_store, compiled, graph)?;
    context.export_time = Some(dagmar_daemon::clock::wall());

    // Unlike `compiled.graph`, `graph` has the given parameter values as its defaults. Steps need
    // them there, because not every parameter is an input of the exported workflow.
    let graph_hash = export_store.put(&graph_file::seal(&graph::encode(graph)))?;
    let plan = ExportPlan {
        graph: graph_hash,
        context,
    };
    plan.upload(export_store)
}

/// Uploads a snapshot of the project's files, and returns a context in which steps run from it.
fn upload_code(
    session: &BaseSession,
    export_store: &ExportStore,
    compiled: &CompiledPipeline,
    graph: &Graph,
) -> Result<RunContext, Error> {
    session.state()?.prepare()?;
    let project = &session.project;
    code_snapshot::check_modules(project, &compiled.graph)?;
    let mut context = run_context(project, compiled);
    let started_at = dagmar_daemon::clock::wall();
    let snapshot = CodeSnapshot::list(project, &compiled.graph, &context)?;
    check_secrets(graph, &snapshot)?;
    if let Some(line) = snapshot.exclusion_notice() {
        session.hint(&line);
    }
    if let Some(line) = snapshot.credentials_warning() {
        session.notices().warn(line);
    }

    let mut writer = export_store.cache.writer()?;
    let stored = snapshot.write(&mut writer)?;
    writer.commit()?;
    let blobs = Vec::from_iter(stored.blobs);
    export_store.block_on(export_store.shared.upload(&export_store.cache, &blobs))?;
    let root = stored.reference.root;
    code_snapshot::set_code(project, graph, &mut context, root, stored.tree, started_at);
    Ok(context)
}

/// Rejects steps that need a secret file which is not uploaded. A file with an absolute path may be
/// in the image or on a volume.
fn check_secrets(graph: &Graph, snapshot: &CodeSnapshot) -> Result<(), Error> {
    for task in &graph.tasks {
        if task.secrets.names.is_empty() {
            continue;
        }
        let SecretSource::Dotenv { file } = &task.secrets.source else {
            continue;
        };
        let path = Path::new(file.trim_start_matches("./"));
        if path.is_relative() && !snapshot.paths().any(|uploaded| path.starts_with(uploaded)) {
            let message = format!(
                "steps need secrets from `{}`, which is not uploaded",
                sanitize(file)
            );
            return Err(Error::new(Code::Usage, message)
                .with_help(
                    "secrets: {type: env}    in the configuration file, to use container variables",
                )
                .with_help("location: /etc/app.env    for a file in the image or on a volume"));
        }
    }
    Ok(())
}
