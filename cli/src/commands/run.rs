//! `dagmar run`: compiles a pipeline, submits it, and follows the run.
//!
//! The pipeline can be a file, text on stdin (from the SDKs), or a single command or function. All
//! become a `PipelineSource` and take the same path from there. The name of a deployed pipeline is
//! handled in `deployed`, and a command with `--cache` in `cached_command`.

mod cached_command;
mod deployed;
mod resources;

use std::path::{Path, PathBuf};

use clap::Args;
use dagmar_api::{ResultReuse, StartMode, StartedRun, SubmitRequest};
use dagmar_compiler::{CompiledPipeline, PipelineSource};
use dagmar_run_log::{RunRecord, Submission};
use dagmar_standalone::nested_runs;
use dagmar_submission::single_step::RecordedStep;
use dagmar_submission::source::{PipelineFile, inherit_parameters};
use dagmar_submission::{RunOptions, SubmissionBuilder};
use dagmar_types::context::{ForcedSteps, PythonPipeline};
use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::format_count;
use dagmar_types::graph::Graph;
use dagmar_types::ids::{RunId, check_run_id};
use serde_json::json;

use crate::export_pipeline::export;
use crate::failure::{CommandResult, Failure};
use crate::follow::{self, FollowOptions, Verbosity};
use crate::options::{OutputFormat, ParameterArguments, VerbosityArguments};
use crate::render::text::escaped;
use crate::run_reference::Reference;
use crate::session::Session;
use crate::single_command::{self, InlinePipeline};
use crate::source;

#[derive(Clone, Debug, Default, Args)]
pub struct RunArguments {
    /// Pipeline file (YAML, `flow.py` or `flow.py:NAME`), `-` for stdin, a Python function such as
    /// `report:load`, or the name of a deployed pipeline. With --help, lists the parameters of a file
    /// [default: pipeline.yaml or pipeline.py]
    pub(crate) file: Option<PathBuf>,
    /// File name to display for a pipeline read from stdin
    #[arg(long, value_name = "FILE", hide = true)]
    stdin_filename: Option<PathBuf>,
    /// Name of the pipeline on stdin in the program --stdin-filename, from which a retry loads it
    #[arg(long, value_name = "NAME", hide = true)]
    stdin_pipeline: Option<String>,
    /// Read parameters from a JSON object on the first line of stdin, with the precedence of -p
    #[arg(long, hide = true)]
    stdin_parameters: bool,
    /// The time for which a schedule starts the run
    #[arg(long, value_name = "TIME", hide = true)]
    scheduled_time: Option<jiff::Timestamp>,
    /// Output format. `json` prints the run log when the run finishes
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    #[arg(hide_default_value = true)]
    pub(crate) output: OutputFormat,
    /// Command to run as a single step instead of a pipeline
    #[arg(last = true, value_name = "COMMAND", conflicts_with = "file")]
    command: Vec<String>,
    #[command(flatten)]
    pub(crate) parameters: ParameterArguments,
    /// Run only this step: NAME or MAP[INDEX].NAME
    #[arg(long, value_name = "NAME", conflicts_with = "command")]
    step: Option<String>,
    /// Use the parameters of an earlier run. With --step, use the step's inputs from that run
    #[arg(long, value_name = "RUN", add = crate::completion::runs())]
    from: Option<String>,
    /// Attach the step to the terminal, for `breakpoint()` and other debuggers
    #[arg(long, conflicts_with_all = ["detach", "quiet", "logs"])]
    debug: bool,
    /// Show which steps would run and why, without running them
    #[arg(long, conflicts_with_all = ["detach", "debug", "logs"])]
    dry_run: bool,
    /// ID of the run [default: generated]
    #[arg(long, value_name = "ID")]
    pub(crate) run_id: Option<String>,
    /// For a deployed pipeline: start one run for this key, however often the command is repeated
    #[arg(long, value_name = "KEY", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    idempotency_key: Option<String>,
    /// Tag to record in the run log
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) tag: String,
    /// Reuse the results of a finished run for steps that have not changed
    #[arg(long, value_name = "RUN", conflicts_with_all = ["step", "command"])]
    #[arg(add = crate::completion::runs())]
    use_cached: Option<String>,
    /// Run all steps even if they are cached or up to date, and cache the new results
    #[arg(long, conflicts_with = "use_cached")]
    force: bool,
    /// Like --force, for the step with this name, in all items of a map. Can be repeated
    #[arg(long, value_name = "NAME", conflicts_with = "use_cached")]
    force_step: Vec<String>,
    /// Maximum number of CPUs to use. A step uses one by default, so `-j 1` runs steps one at a
    /// time. Also applies after `resume` [default: all CPUs]
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    jobs: Option<u32>,
    /// Run each step in a copy of the project, as on a cluster, and report files that were not
    /// stored as artifacts
    #[arg(long)]
    isolated: bool,
    /// Record which files each step reads and writes, as `trace: true` does. Also applies to
    /// retries of the run
    #[arg(long, conflicts_with = "debug")]
    trace: bool,
    /// Submit the run and let it continue in the background
    #[arg(long)]
    pub(crate) detach: bool,
    /// Stream the logs of steps
    #[arg(long, conflicts_with_all = ["detach", "quiet"])]
    logs: bool,
    #[command(flatten)]
    pub(crate) verbosity: VerbosityArguments,
    #[command(flatten)]
    resources: resources::ResourceArguments,
    #[command(flatten)]
    caching: cached_command::CacheArguments,
}

/// `has_target` is whether the user has chosen where to run: `--on`, `DAGMAR_ADDR` or `--local`.
pub fn execute(session: &Session, arguments: &RunArguments, has_target: bool) -> CommandResult {
    if arguments.command.is_empty() {
        arguments.resources.check_unused()?;
    }
    if arguments.caching.cache {
        return cached_command::execute(session, arguments);
    }
    arguments.caching.check_unused()?;

    session.set_quiet(arguments.verbosity.quiet);
    // A deployed pipeline is already on the cluster, so there is nothing to compile.
    if let Some((name, inherited)) = deployed::of_earlier_run(session, arguments)? {
        return deployed::execute(session, &name, inherited, arguments);
    }
    if let Some(name) = deployed_name(session, arguments)? {
        return deployed::execute(session, name, Default::default(), arguments);
    }

    let builder = session
        .submission_builder()
        .with_options(run_options(arguments)?)?;
    let (source, recorded_step) = load_source(session, &builder, arguments)?;
    let mut pipeline = builder.compile(&source)?;
    // If the configuration selects another engine, such as Argo, write its workflow instead.
    if builder.needs_export(&pipeline) && !arguments.dry_run {
        check_export_flags(session, arguments)?;
        return export(
            session,
            builder,
            &source,
            &pipeline,
            None,
            None,
            arguments.output,
        );
    }

    let step = arguments.step.as_deref();
    let terminal = arguments.debug.then(terminal).transpose()?;
    if step.is_some() || arguments.debug {
        if !arguments.dry_run {
            // `select_step` needs the uploaded data to find an item of a map over a directory.
            builder.upload_data(&mut pipeline)?;
        }
        pipeline = builder.select_step(&source, pipeline, step, recorded_step)?;
    }
    builder.check_place(&source, &pipeline)?;
    force_steps(&builder, &mut pipeline, arguments)?;

    // A command or a function on the command line becomes an inline pipeline of one step. The
    // pipeline of a program is inline too, but can have any number of steps.
    let is_from_program = is_on_stdin(arguments) || source.python.is_some();
    let is_command_or_function = pipeline.is_inline && !is_from_program;
    let is_ad_hoc_step = is_command_or_function || step.is_some();
    if !arguments.verbosity.quiet && !is_ad_hoc_step {
        session.print_warnings(&pipeline.warnings);
    }

    let use_cached = match &arguments.use_cached {
        Some(run) => Some(session.resolve_run("run", run)?),
        None => None,
    };
    if arguments.dry_run {
        let submission = builder.build_dry_run(pipeline, use_cached.is_some())?;
        return dry_run(session, submission, use_cached, arguments.output);
    }

    // Inside a step on a cluster, do not start a local run on the worker by accident.
    if !has_target {
        nested_runs::check_not_on_cluster()?;
    }
    let description = describe(&pipeline);
    let submission = builder.build(pipeline)?;
    let mode = start_mode(arguments, terminal);
    let started = submit(session, submission, use_cached, mode)?;

    if arguments.detach {
        return follow::report_detached(session, &started.run, arguments.output);
    }
    let is_single_step = is_ad_hoc_step || source.is_single_task;
    follow_run(session, started, arguments, &description, is_single_step)
}

/// The name of the deployed pipeline to run; None if the arguments stand for a file or a command.
fn deployed_name<'a>(
    session: &Session,
    arguments: &'a RunArguments,
) -> Result<Option<&'a str>, Error> {
    let has_idempotency_key = arguments.idempotency_key.is_some();
    let is_on_cluster = !session.service.shares_working_tree();
    match deployed::name(arguments) {
        // Without a cluster, a bare name is more likely a mistyped file, and is reported as one.
        Some(name) if has_idempotency_key || is_on_cluster => Ok(Some(name)),
        _ if has_idempotency_key => {
            let message = "--idempotency-key only applies to a deployed pipeline";
            let help = "--run-id ID    prevents a second run of a file";
            Err(Error::new(Code::Usage, message).with_help(help))
        }
        _ => Ok(None),
    }
}

/// Refuses the flags that an export cannot honour, if they would change which steps run.
fn check_export_flags(session: &Session, arguments: &RunArguments) -> Result<(), Error> {
    let flags = [
        ("--step", arguments.step.is_some()),
        ("--debug", arguments.debug),
        ("--use-cached", arguments.use_cached.is_some()),
        ("--force", arguments.force),
        ("--force-step", !arguments.force_step.is_empty()),
    ];
    for (flag, is_given) in flags {
        if is_given {
            let message = format!("{flag} does not apply to an exported pipeline");
            let help = format!("omit {flag}, or use a configuration with a local executor");
            return Err(Error::new(Code::Usage, message).with_help(help));
        }
    }
    if arguments.run_id.is_some() {
        let notice = "--run-id has no effect: a run has the name of its workflow or execution";
        session.notices().info(notice);
    }
    Ok(())
}

fn force_steps(
    builder: &SubmissionBuilder<'_>,
    pipeline: &mut CompiledPipeline,
    arguments: &RunArguments,
) -> Result<(), Error> {
    if !arguments.force && arguments.force_step.is_empty() {
        return Ok(());
    }
    let forced = ForcedSteps {
        all: arguments.force,
        names: arguments.force_step.clone(),
    };
    builder.force(pipeline, forced)
}

fn run_options(arguments: &RunArguments) -> Result<RunOptions, Failure> {
    Ok(RunOptions {
        run_id: arguments.run_id.as_deref().map(check_run_id).transpose()?,
        tag: arguments.tag.clone(),
        jobs: arguments.jobs,
        is_isolated: arguments.isolated,
        is_interactive: arguments.debug,
    })
}

/// The source, ready to compile. With `--from` and `--step`, also the record of that step.
fn load_source(
    session: &Session,
    builder: &SubmissionBuilder<'_>,
    arguments: &RunArguments,
) -> Result<(PipelineSource, Option<RecordedStep>), Failure> {
    let mut earlier_run = None;
    let mut recorded_step = None;
    let mut source = match (&arguments.from, &arguments.step) {
        (None, _) => pipeline_source(session, arguments, None)?,
        (Some(from), None) => {
            let run = session.resolve_run("run --from", from)?;
            let source = source_from_run(session, arguments, &run)?;
            earlier_run = Some(run);
            source
        }
        (Some(from), Some(step)) => {
            let mut source = pipeline_source(session, arguments, None)?;
            let Reference { run, path, attempt } = Reference::parse(&format!("{from}/{step}"))?;
            let path = path.unwrap_or_default();
            let recorded = builder.inherit_step_inputs(&mut source, &run, &path, attempt)?;
            earlier_run = Some(recorded.run.clone());
            recorded_step = Some(recorded);
            source
        }
    };

    source.is_traced = arguments.trace;
    if let Some(time) = arguments.scheduled_time {
        source.scheduled_time = Some(time.into());
    }
    match &earlier_run {
        Some(run) => builder.load_like(&mut source, run)?,
        None => builder.load(&mut source)?,
    }

    // With `--step`, `-p` may also set the step's arguments and the outputs of other steps, which
    // the pipeline does not declare as parameters.
    if arguments.step.is_some() {
        source.rejects_undeclared = false;
    }
    Ok((source, recorded_step))
}

fn start_mode(arguments: &RunArguments, terminal: Option<PathBuf>) -> StartMode {
    if arguments.detach {
        return StartMode::Detached;
    }
    StartMode::Attached {
        detail: Verbosity::from_flags(arguments.verbosity).detail(),
        terminal,
    }
}

/// Starts the run, and reports what it reuses.
fn submit(
    session: &Session,
    submission: Submission,
    use_cached: Option<RunId>,
    mode: StartMode,
) -> Result<StartedRun, Error> {
    let reuse = use_cached.clone().map(ResultReuse::ValidResults);
    let started = session.service.submit(SubmitRequest {
        submission,
        reuse,
        mode,
    })?;

    if let (Some(earlier), Some(plan)) = (use_cached, &started.plan) {
        let reused = format_count(plan.reused_count, "result");
        session
            .notices()
            .info(format!("{}  reusing {reused} from {earlier}", started.run));
    }
    follow::report_start(session, &started);
    Ok(started)
}

fn follow_run(
    session: &Session,
    started: StartedRun,
    arguments: &RunArguments,
    description: &str,
    is_single_step: bool,
) -> CommandResult {
    let verbosity = Verbosity::from_flags(arguments.verbosity);
    if verbosity == Verbosity::Normal && session.err.is_live {
        session.hint(&format!("{}  {description}", started.run));
    }

    let mut session = session.clone();
    // A step that is being debugged has exclusive use of the terminal.
    if arguments.debug {
        session.err.is_live = false;
    }

    let is_stdout_free = arguments.output == OutputFormat::Table && !arguments.debug;
    let has_output_by_default = is_single_step && !arguments.verbosity.quiet && is_stdout_free;
    let options = FollowOptions {
        verbosity,
        has_output: arguments.logs || has_output_by_default,
        earlier: None,
        format: arguments.output,
        has_result: true,
    };
    follow::to_end(&session, started, options)
}

fn dry_run(
    session: &Session,
    submission: Submission,
    use_cached: Option<RunId>,
    output: OutputFormat,
) -> CommandResult {
    let plan = session.service.plan_run(submission, use_cached)?;
    follow::report_plan(&plan, output)
}

/// `--from RUN`: the current pipeline with the parameters of that run. The pipeline and the
/// configuration default to the files that the run named.
fn source_from_run(
    session: &Session,
    arguments: &RunArguments,
    run: &RunId,
) -> Result<PipelineSource, Error> {
    let record = session.service.run_log(run)?.record;
    let mut source = if arguments.file.is_none() && arguments.command.is_empty() {
        session
            .submission_builder()
            .pipeline_of_run(&record, source::overrides(&arguments.parameters))?
    } else {
        pipeline_source(session, arguments, Some(&record))?
    };
    inherit_parameters(&mut source, &record, |_name, _value| true);
    Ok(source)
}

/// The terminal of this process, to which `--debug` attaches the step.
fn terminal() -> Result<PathBuf, Error> {
    let name = rustix::termios::ttyname(std::io::stdin(), Vec::new())
        .ok()
        .and_then(|name| name.into_string().ok());
    name.map(PathBuf::from).ok_or_else(|| {
        Error::new(Code::Usage, "--debug requires a terminal")
            .with_detail("stdin is not a terminal")
            .with_help("rerun without --debug")
    })
}

/// `pipeline.yaml@3f9c1e  5 steps`
fn describe(pipeline: &CompiledPipeline) -> String {
    let file = escaped(&pipeline.context.pipeline_file);
    let steps = format_count(pipeline.step_count as u64, "step");
    format!("{file}@{:.6}  {steps}", Graph::hash(&pipeline.graph))
}

/// The source of `dagmar run`: a file, or a pipeline of one step. `earlier` is the run of `--from`.
fn pipeline_source(
    session: &Session,
    arguments: &RunArguments,
    earlier: Option<&RunRecord>,
) -> Result<PipelineSource, Error> {
    let file = arguments.file.as_deref();
    if is_on_stdin(arguments) {
        let program = arguments
            .stdin_filename
            .as_deref()
            .unwrap_or(Path::new(source::STDIN));
        return source_from_stdin(session, program, arguments);
    }

    let single_step = match &*arguments.command {
        [] => file.and_then(|file| source::function(session, file)),
        command => {
            let keys = arguments.resources.added_to(json!({}));
            Some(single_command::command(command, keys))
        }
    };
    let file = match (single_step, earlier) {
        (Some(InlinePipeline { name, text }), _) => PipelineFile::inline(name, text),
        (None, Some(record)) => {
            let file = source::locate(session, "run", file)?;
            session.submission_builder().file_like(record, file)?
        }
        (None, None) => source::locate(session, "run", file)
            .map_err(|error| suggest_deployed(error, arguments))?,
    };
    Ok(source::build(session, file, &arguments.parameters))
}

/// Adds advice to the error for a missing file, if the argument could name a deployed pipeline.
fn suggest_deployed(error: Error, arguments: &RunArguments) -> Error {
    let Some(name) = deployed::name(arguments) else {
        return error;
    };
    error.with_help(format!(
        "dagmar run {name} --on ADDRESS    a deployed pipeline needs a coordinator, such as \
         `dagmar dev`"
    ))
}

/// Whether the pipeline comes from another program, over stdin.
fn is_on_stdin(arguments: &RunArguments) -> bool {
    arguments.file.as_deref() == Some(Path::new(source::STDIN))
}

/// Reads the pipeline that `program` sends. With `--stdin-parameters`, a line of JSON precedes it.
fn source_from_stdin(
    session: &Session,
    program: &Path,
    arguments: &RunArguments,
) -> Result<PipelineSource, Error> {
    let file = PipelineFile::inline(program, source::read_stdin()?);
    let mut source = source::build(session, file, &arguments.parameters);
    // Record the pipeline's name, so that a retry can load it from the program again. That needs
    // a file, which a notebook does not have.
    source.python = match &arguments.stdin_pipeline {
        Some(name) if !name.is_empty() && program.is_file() => Some(PythonPipeline {
            name: name.clone(),
            ..PythonPipeline::default()
        }),
        _ => None,
    };
    if arguments.stdin_parameters {
        let text = source.text.take().unwrap_or_default();
        let (first_line, pipeline) = text.split_once('\n').unwrap_or((&text, ""));
        source.values = serde_json::from_str(first_line).map_err(|error| {
            let message = "the first line of stdin is not a JSON object of parameters";
            Error::new(Code::Usage, message).caused_by(error)
        })?;
        source.text = Some(pipeline.to_owned());
    }
    Ok(source)
}
