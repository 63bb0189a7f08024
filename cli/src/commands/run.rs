//! `dagmar run`: compiles a pipeline, submits it, and follows the run.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::single_command::{self, InlinePipeline};
use dagmar_api::{Reuse, StartMode, SubmitRequest, list_runs};
use dagmar_common::context::RunContext;
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::{self, Graph};
use dagmar_common::ids::{RunId, check_run_id};
use dagmar_common::parameter;
use dagmar_common::record::list::ListRunsQuery;
use dagmar_common::record::{Submission, words};
use dagmar_runs::single_step::{SingleStep, StepInputs};
use dagmar_standalone::{artifacts, code, embedded, names, nested};

use crate::export_pipeline;
use crate::failure::{Done, Failure};
use crate::follow::{self, Verbosity, View};
use crate::options::AmountArguments;
use crate::options::OutputFormat;
use crate::options::ParameterArguments;
use crate::pipeline::{self, Compiled, PipelineSource};
use crate::reference::Reference;
use crate::render::text::escaped;
use crate::session::Session;
use crate::{source, submission};
use clap::Args;

/// How many runs `--step --from @latest` looks through.
const SEARCHED_RUNS_MAX: usize = 1_000;

#[derive(Clone, Debug, Default, Args)]
pub struct RunArguments {
    /// The pipeline, `-` for one on stdin, or a Python function such as `report:load`; without it
    /// pipeline.yaml or pipeline.yml
    pub file: Option<PathBuf>,
    /// The file that a pipeline on stdin stands for, in messages and in lists of runs
    #[arg(long, value_name = "FILE", hide = true)]
    pub stdin_filename: Option<PathBuf>,
    /// The first line of stdin is a JSON object of parameters, which count like those of -p
    #[arg(long, hide = true)]
    pub stdin_parameters: bool,
    /// Print the run log as JSON on stdout when the run has ended
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    #[arg(hide_default_value = true)]
    pub output: OutputFormat,
    /// A command to run as the only step, without a pipeline
    #[arg(last = true, value_name = "COMMAND", conflicts_with = "file")]
    pub command: Vec<String>,
    #[command(flatten)]
    pub parameters: ParameterArguments,
    /// Run this step alone: NAME, or MAP[ITEM].NAME
    #[arg(long, value_name = "NAME", conflicts_with = "command")]
    pub step: Option<String>,
    /// Take the parameters of this run; with --step, the values and files that the step got in it
    #[arg(long, value_name = "RUN", add = crate::completion::runs())]
    pub from: Option<String>,
    /// Connect the step to this terminal, so that `breakpoint()` and other debuggers work
    #[arg(long, conflicts_with_all = ["detach", "quiet", "logs"])]
    pub debug: bool,
    /// Print which steps would run and why, and run nothing
    #[arg(long, conflicts_with_all = ["detach", "debug", "logs"])]
    pub dry_run: bool,
    /// The name of the run; by default one is generated
    #[arg(long, value_name = "ID")]
    pub run_id: Option<String>,
    /// A label that is kept in the run log
    #[arg(long, default_value = "", hide_default_value = true)]
    pub tag: String,
    /// Reuse the results of this ended run where nothing has changed since
    #[arg(long, value_name = "RUN", conflicts_with_all = ["step", "command"])]
    #[arg(add = crate::completion::runs())]
    pub use_cached: Option<String>,
    /// The cpus that steps may use at once, one each by default: `-j 1` runs one step after
    /// another. All cpus if not given; a run that is resumed keeps it
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub jobs: Option<u32>,
    /// Run each step in a copy of the project, as a cluster does, and name the files that it did
    /// not hand on
    #[arg(long)]
    pub isolated: bool,
    /// Return once the submission is durable; the run continues in the background
    #[arg(long)]
    pub detach: bool,
    /// Print what the steps write, while they run
    #[arg(long, conflicts_with_all = ["detach", "quiet"])]
    pub logs: bool,
    #[command(flatten)]
    pub amount: AmountArguments,
}

/// `is_local` is the flag `--local`.
pub fn perform(session: &Session, arguments: &RunArguments, is_local: bool) -> Done {
    session.set_quiet(arguments.amount.quiet);
    let can_run_in_place = session.service.shares_working_tree();
    let is_in_place = can_run_in_place && !arguments.isolated;
    let (step, debug) = (arguments.step.as_deref(), arguments.debug);
    if !can_run_in_place {
        check_cluster_flags(arguments)?;
    }

    let mut source = match (&arguments.from, step) {
        (Some(from), None) => source_from_run(session, arguments, from)?,
        _ => pipeline_source(session, arguments)?,
    };
    source.room = can_run_in_place.then(|| embedded::room(arguments.jobs));
    let recorded = arguments.from.as_deref().zip(step);
    let recorded = recorded.map(|(from, step)| step_inputs(session, from, step, &mut source));
    let recorded = recorded.transpose()?;
    let mut compiled = pipeline::compile(&source).map_err(Failure::Rejected)?;
    if can_run_in_place
        && !arguments.dry_run
        && pipeline::elsewhere(&source.configuration).is_some()
    {
        return export_pipeline::export(
            session,
            (&source, &compiled),
            None,
            None,
            arguments.output,
        );
    }
    let terminal = debug.then(terminal).transpose()?;
    if step.is_some() || debug {
        compiled = single_step(session, arguments, &source, compiled, recorded, is_in_place)?;
    }
    // A single step declares no parameters, and only its output is of interest.
    let is_single = source.text.is_some() && !is_on_stdin(arguments) || step.is_some();
    if !arguments.amount.quiet && !is_single && !compiled.warnings.rendered.is_empty() {
        session.hint(compiled.warnings.rendered.trim_end());
    }

    let description = describe(&source, &compiled);
    let shares_files = compiled.has_nested_artifacts;
    let asked = arguments.run_id.clone().or_else(run_id_from_environment);
    let run = asked.as_deref().map_or_else(|| Ok(names::generate()), check_run_id)?;
    let mut submission = submission::new(session, &source, compiled, run)?;
    (submission.generated, submission.tag) = (asked.is_none(), arguments.tag.clone());
    submission.context.jobs = arguments.jobs;
    if step.is_some() || debug {
        // A retry must not compile the whole pipeline in place of this step.
        submission.context.pipeline_digest = None;
    }
    let use_cached = arguments.use_cached.as_ref().map(|run| session.resolve_run("run", run));
    let use_cached = use_cached.transpose()?;
    if arguments.dry_run {
        return dry_run(session, arguments, submission, use_cached, is_in_place);
    }

    if can_run_in_place {
        nested::check_not_on_cluster(is_local)?;
    }
    if !is_in_place {
        // Only a program can have its modules outside of the project.
        if source.text.is_some() {
            code::check_modules(&session.project, &submission.graph)?;
        }
        submission::add_snapshot(session, &mut submission)?;
    } else if shares_files {
        submission::serialize_shared_writes(session, &mut submission)?;
    }
    submission::add_tracking(session, &mut submission)?;

    let verbosity = Verbosity::of(arguments.amount);
    let mode = if arguments.detach {
        StartMode::Detached
    } else {
        StartMode::Attached { detail: verbosity.detail(), terminal }
    };
    let reuse = use_cached.clone().map(Reuse::ValidResults);
    let started = session.service.submit(SubmitRequest { submission, reuse, mode })?;
    if let (Some(earlier), Some(plan)) = (use_cached, &started.plan) {
        let kept = words::format_count(plan.kept, "result");
        session.notices().info(format!("{}  takes {kept} of {earlier}", started.run));
    }
    follow::report_start(session, &started);
    if arguments.detach {
        return follow::report_detached(session, &started.run, arguments.output);
    }
    if verbosity == Verbosity::Normal && session.err.is_live {
        session.hint(&format!("{}  {description}", started.run));
    }
    let mut session = session.clone();
    // A step that is being debugged has exclusive use of the terminal.
    session.err.is_live &= !debug;
    let has_output = arguments.logs || is_single && !arguments.amount.quiet && !debug;
    follow::to_end(&session, started, View { verbosity, has_output, answer: arguments.output })
}

fn dry_run(
    session: &Session,
    arguments: &RunArguments,
    mut submission: Submission,
    use_cached: Option<RunId>,
    is_in_place: bool,
) -> Done {
    let has_cache = submission.decode_graph()?.tasks.iter().any(|task| task.cache);
    if !is_in_place && (use_cached.is_some() || has_cache) {
        match submission::add_snapshot(session, &mut submission) {
            // A viewer may not upload files, and gets the rest of the plan.
            Err(error) if use_cached.is_none() => {
                session.hint(&format!("no results are compared: {error}"));
            }
            uploaded => uploaded?,
        }
    }
    let plan = session.service.plan_run(submission, use_cached)?;
    if !plan.forecast_run_id.is_empty() {
        session.notices().info(format!(
            "compared with {}; a step also runs if its worker has other variables, secrets, \
             packages or files",
            plan.forecast_run_id
        ));
    }
    follow::report_plan(&plan, arguments.output)
}

fn check_cluster_flags(arguments: &RunArguments) -> Result<(), Error> {
    if arguments.debug {
        return Err(Error::new(Code::Usage, "--debug is for runs on this machine")
            .with_help("the same without --on, and without DAGMAR_ADDR"));
    }
    if arguments.jobs.is_some() {
        return Err(Error::new(Code::Usage, "--jobs is for runs on this machine")
            .with_detail("on a cluster, each worker has its own number of cpus")
            .with_help("max_parallel: N on a step that holds others"));
    }
    Ok(())
}

/// `--from RUN`: the current pipeline with the parameters of that run. The pipeline and the
/// configuration default to the files that the run named.
fn source_from_run(
    session: &Session,
    arguments: &RunArguments,
    from: &str,
) -> Result<PipelineSource, Error> {
    let run = session.resolve_run("run --from", from)?;
    let record = session.service.run_log(&run)?.record;
    let (context, mut arguments) = (&record.context, arguments.clone());
    if arguments.file.is_none() && arguments.command.is_empty() {
        let file = &context.pipeline_file;
        if context.pipeline_digest.is_none() || !session.project.root().join(file).is_file() {
            let message = format!("the pipeline file of {run} is not here");
            return Err(Error::new(Code::NoPipelineFile, message)
                .with_help(format!("dagmar run FILE --from {run}"))
                .with_help(format!("dagmar reproduce {run}    runs its recorded pipeline")));
        }
        arguments.file = Some(file.into());
        arguments.parameters = source::with_recorded_config(&arguments.parameters, context);
    }
    let mut source = pipeline_source(session, &arguments)?;
    source::inherit_parameters(&mut source, &record, |_, _| true);
    Ok(source)
}

/// `--step STEP --from RUN`: adds the step's inputs from that run to `source`. `-p` overrides them.
fn step_inputs(
    session: &Session,
    from: &str,
    step: &str,
    source: &mut PipelineSource,
) -> Result<(RunId, StepInputs), Error> {
    let Reference { run, path, attempt } = Reference::parse(&format!("{from}/{step}"))?;
    let latest = if run == "@latest" { latest_whole_run(session, &source.file)? } else { None };
    let run = latest.map_or_else(|| session.service.resolve(&run), Ok)?;
    let run_log = session.service.run_log(&run)?;
    let inputs = StepInputs::recorded(run_log, &path.unwrap_or_default(), attempt)?;
    // Passed as variables, they are parsed by their declared types. The last duplicate wins.
    let values = inputs.values.iter();
    source
        .environment
        .extend(values.map(|(name, it)| (parameter::variable(name), it.spelled().into())));
    Ok((run, inputs))
}

/// Skips single-step runs, so that `@latest` keeps referring to the run that supplied their inputs.
fn latest_whole_run(session: &Session, file: &Path) -> Result<Option<RunId>, Error> {
    let (mut runs, _) = list_runs(&*session.service, ListRunsQuery::default(), SEARCHED_RUNS_MAX)?;
    let file = file.display().to_string();
    if runs.iter().any(|run| run.pipeline == file) {
        runs.retain(|run| run.pipeline == file);
    }
    if runs.iter().any(|run| run.counts.all() > 1) {
        runs.retain(|run| run.counts.all() != 1);
    }
    Ok(runs.into_iter().next().map(|run| run.run_id))
}

/// Reduces a pipeline to the step of `--step` or `--debug`.
fn single_step(
    session: &Session,
    arguments: &RunArguments,
    source: &PipelineSource,
    compiled: Compiled,
    recorded: Option<(RunId, StepInputs)>,
    is_in_place: bool,
) -> Result<Compiled, Error> {
    let whole = graph::decode(&compiled.graph);
    let whole = whole.map_err(|error| Error::new(Code::Internal, error.to_string()))?;
    let (from, inputs) = recorded.unzip();
    let mut inputs = inputs.unwrap_or_default();
    let given = source.arguments.iter().filter_map(|argument| argument.split_once('='));
    inputs.overrides.extend(given.map(|(name, _)| Arc::from(name)));
    let mut step =
        SingleStep::extract(&whole, arguments.step.as_deref(), compiled.parameters, inputs)?;
    if arguments.debug {
        step.make_interactive();
    }
    match from {
        // Without artifacts of an earlier run, the step uses the files that are there.
        None => step.task().catalog.is_optional = true,
        Some(from) if is_in_place => {
            artifacts::check_single_step(
                &session.project,
                &step.graph.tasks[0],
                &step.parameters,
                &from,
            )?;
        }
        Some(_) => {}
    }
    Ok(Compiled {
        graph: graph::encode(&step.graph).into(),
        parameters: step.parameters,
        step_count: 1,
        context: RunContext { preceding_steps: step.preceding_steps, ..compiled.context },
        ..compiled
    })
}

/// The terminal of this process, to which `--debug` attaches the step.
fn terminal() -> Result<PathBuf, Error> {
    let name = rustix::termios::ttyname(std::io::stdin(), Vec::new());
    let name = name.ok().and_then(|name| name.into_string().ok());
    name.map(PathBuf::from).ok_or_else(|| {
        Error::new(Code::Usage, "--debug needs a terminal")
            .with_detail("the input of this command is something else")
            .with_help("the same without --debug")
    })
}

/// The run id from `RUNNABLE_RUN_ID`. Inside a step, that variable names the outer run.
fn run_id_from_environment() -> Option<String> {
    let name = std::env::var("RUNNABLE_RUN_ID").ok().filter(|name| !name.is_empty())?;
    let is_outer = std::env::var("DAGMAR_RUN").is_ok_and(|outer| outer == name);
    (!is_outer).then_some(name)
}

/// `pipeline.yaml@3f9c1e  5 steps`
fn describe(source: &PipelineSource, compiled: &Compiled) -> String {
    let file = escaped(&source.file.display().to_string());
    let steps = words::format_count(compiled.step_count as u64, "step");
    format!("{file}@{:.6}  {steps}", Graph::hash(&compiled.graph))
}

/// The source of `dagmar run`: a file, or a pipeline of one step.
fn pipeline_source(session: &Session, arguments: &RunArguments) -> Result<PipelineSource, Error> {
    let file = arguments.file.as_deref();
    if is_on_stdin(arguments) {
        let name = arguments.stdin_filename.as_deref().unwrap_or(Path::new(source::STDIN));
        return from_program(session, name, arguments);
    }
    let single = match &*arguments.command {
        // An existing file other than a notebook is a pipeline, even if its name looks like a
        // function.
        [] => file
            .filter(|file| source::is_notebook(file) || !session.project.root().join(file).exists())
            .and_then(source::function),
        command => Some(single_command::command(command)),
    };
    let Some(InlinePipeline { name, text }) = single else {
        return source::of(session, "run", file, &arguments.parameters);
    };
    Ok(source::with(session, name.into(), Some(text), &arguments.parameters))
}

/// Whether the pipeline comes from another program, over stdin.
fn is_on_stdin(arguments: &RunArguments) -> bool {
    arguments.file.as_deref() == Some(Path::new(source::STDIN))
}

/// The pipeline of a program, which may send parameters before it.
fn from_program(
    session: &Session,
    name: &Path,
    arguments: &RunArguments,
) -> Result<PipelineSource, Error> {
    let mut source = source::on_stdin(session, name, &arguments.parameters)?;
    if arguments.stdin_parameters {
        let text = source.text.take().unwrap_or_default();
        let (first, pipeline) = text.split_once('\n').unwrap_or((&text, ""));
        source.values = serde_json::from_str(first).map_err(|error| {
            let message = "the first line of stdin is no JSON object of parameters";
            Error::new(Code::Usage, message).with_detail(error.to_string())
        })?;
        source.text = Some(pipeline.to_owned());
    }
    Ok(source)
}
