//! `dagmar retry`: continues an ended or paused run, and keeps the results that are still valid.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::Args;

use dagmar_api::{RetryRequest, RetrySource, RunLog, new_request_id};
use dagmar_api::{bracketed, dotted};
use dagmar_common::context::RunContext;
use dagmar_common::error::{Code, Error, shell_quote};
use dagmar_common::graph::{Graph, NodeKind};
use dagmar_common::ids::{RunId, SectionNo};
use dagmar_common::record::retry::RetrySelection;
use dagmar_common::record::{RunRecord, RunStatus, Submission};
use dagmar_standalone::{embedded, git, pipeline_files};

use crate::completion::runs;
use crate::exit::Exit;
use crate::failure::{Done, Failure};
use crate::follow::{self, Verbosity, View};
use crate::options::AmountArguments;
use crate::options::OutputFormat;
use crate::options::ParameterArguments;
use crate::session::{Session, print_line};
use crate::{pipeline, render, source, submission};

#[derive(Clone, Debug, Args)]
pub struct RetryArguments {
    /// The run: a name, a prefix of one, @latest or @failed
    #[arg(add = runs())]
    pub run: String,
    /// The pipeline to continue with; by default the run's own file
    pub file: Option<PathBuf>,
    /// Run this step and its dependents instead of the failed steps, also in a live run. `MAP[3]`
    /// is an item, `MAP[3].STEP` a step in it. Repeat the flag for more
    #[arg(long, value_name = "NAME")]
    pub step: Vec<String>,
    /// Run this item of a map again; with several maps, --step names the map
    #[arg(long, value_name = "N")]
    pub item: Vec<u32>,
    /// Include failed steps whose failure was handled
    #[arg(long, conflicts_with_all = ["step", "item"])]
    pub all_failed: bool,
    /// Keep the results of successful steps even if their files or other inputs have changed
    #[arg(long)]
    pub keep_successful: bool,
    /// Use the recorded pipeline and code instead of the working tree
    #[arg(long, conflicts_with_all = ["file", "param", "params", "config"])]
    pub original: bool,
    /// Print which steps would run and why, and run nothing
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub parameters: ParameterArguments,
    /// Print the run log as JSON when the run has ended, or the plan of a dry run
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    #[arg(hide_default_value = true)]
    pub output: OutputFormat,
    #[command(flatten)]
    pub amount: AmountArguments,
}

pub fn perform(session: &Session, arguments: &RetryArguments) -> Done {
    session.set_quiet(arguments.amount.quiet);
    let run = session.resolve_run("retry", &arguments.run)?;
    let run_log = session.service.run_log(&run)?;
    let graph = run_log.decode_graph()?;
    let RunLog { record, graph: encoded, entries } = run_log;
    // The process of a local run ends only after its last stream.
    drop(entries);

    let selection = selection(arguments, &run, &graph)?;
    let recorded = Submission::from_record(record.clone(), encoded, new_request_id()?);
    let request = RetryRequest {
        request: recorded.request,
        run: run.clone(),
        selection: selection.clone(),
        source: choose_source(session, arguments, &record, &graph, recorded)?,
        keep_successful: arguments.keep_successful,
        submitter: None,
    };
    if arguments.dry_run {
        return follow::report_plan(&session.service.plan_retry(request)?, arguments.output);
    }

    let view = View { answer: arguments.output, ..View::of(Verbosity::of(arguments.amount)) };
    let started = session.service.retry(request, view.attached())?;
    let Some(plan) = &started.plan else { return report_live_retry(&record, &selection) };
    let kept = render::plan::kept_steps(plan.kept);
    session.notices().info(format!("{run}  retry {}: {kept}", plan.generation));
    follow::report_start(session, &started);
    follow::to_end(session, started, view)
}

fn choose_source(
    session: &Session,
    arguments: &RetryArguments,
    record: &RunRecord,
    graph: &Graph,
    mut recorded: Submission,
) -> Result<RetrySource, Failure> {
    let (run, context) = (&record.run_id, &record.context);
    let ParameterArguments { param, params, config } = &arguments.parameters;
    let has_overrides =
        arguments.file.is_some() || !param.is_empty() || params.is_some() || config.is_some();
    let names_steps = !(arguments.step.is_empty() && arguments.item.is_empty());
    if record.status == RunStatus::Running && names_steps && !has_overrides {
        return Ok(RetrySource::Recorded);
    }
    if arguments.original {
        return Ok(RetrySource::Original);
    }
    let with_recorded = |reason: String, help: String| {
        let message = format!("{reason}, so it is retried with its recorded pipeline and code");
        if has_overrides {
            return Err(Error::new(Code::Usage, message).with_help(help).into());
        }
        session.notices().info(message);
        Ok(RetrySource::Recorded)
    };
    if let Some(owner) = other_owner(session, context)? {
        let help = format!("dagmar run FILE --use-cached {run}    starts a run of your own");
        return with_recorded(format!("{run} belongs to {owner}"), help);
    }

    let root = session.project.root();
    let name_file = format!("dagmar retry {run} FILE    continues it with that pipeline");
    let (file, is_from_file) = (&context.pipeline_file, context.pipeline_digest.is_some());
    let has_snapshot = context.code_snapshot.is_some();
    let file = match &arguments.file {
        Some(file) => file.as_path(),
        None if !is_in_project(root, context) => {
            return with_recorded(format!("this is not the project of {run}"), name_file);
        }
        None if is_from_file && root.join(file).is_file() => Path::new(file),
        None if has_overrides => {
            let message = format!("{run} has no pipeline file that could be compiled again");
            return Err(Error::new(Code::Usage, message).with_help(name_file).into());
        }
        None => {
            if is_from_file {
                let notice = format!("{file} is gone; {run} continues with the submitted version");
                session.notices().info(notice);
            }
            if has_snapshot {
                submission::add_snapshot(session, &mut recorded)?;
            }
            return Ok(RetrySource::Current(Box::new(recorded)));
        }
    };
    if let Some(changed) = pipeline_files::changed(root, context) {
        session.notices().info(changed);
    }
    let current = compile_again(session, &arguments.parameters, file, record, graph)?;
    Ok(RetrySource::Current(Box::new(current)))
}

/// The schedule or the other user that started the run. The working tree must not replace their code.
fn other_owner(session: &Session, context: &RunContext) -> Result<Option<String>, Error> {
    if let Some(schedule) = &context.schedule {
        return Ok(Some(format!("the schedule {schedule}")));
    }
    // In a directory, the recorded owner can come from `sudo`, a certificate or a pod even though
    // the run is the caller's. Also, an in-place run has no code other than the working tree.
    let has_recorded_code = context.code_snapshot.or(context.exported_snapshot).is_some();
    if session.service.shares_working_tree()
        && (!has_recorded_code || context.client_host == submission::host_name())
    {
        return Ok(None);
    }
    let Some(owner) = context.owner() else { return Ok(None) };
    Ok((owner.name != session.service.caller()?.name).then(|| owner.name.clone()))
}

/// Many projects have a `pipeline.yaml`, so the file name alone proves nothing.
fn is_in_project(root: &Path, context: &RunContext) -> bool {
    let is_in_place = context.code_snapshot.or(context.exported_snapshot).is_none();
    context.project == git::project_name(root)
        || pipeline_files::is_project_of(root, context)
        || is_in_place && root.join(&context.pipeline_file).is_file()
}

/// Compiles a pipeline with the configuration and the explicit parameters that the run had.
fn compile_again(
    session: &Session,
    parameters: &ParameterArguments,
    file: &Path,
    record: &RunRecord,
    graph: &Graph,
) -> Result<Submission, Failure> {
    let (context, is_local) = (&record.context, session.service.shares_working_tree());
    let parameters = source::with_recorded_config(parameters, context);
    let mut source =
        source::of(session, &format!("retry {}", record.run_id), Some(file), &parameters)?;
    source.room = is_local.then(|| embedded::room(context.jobs));
    // A value that came from a default follows the pipeline's current default.
    let default = |name: &str| graph.parameters.iter().find(|it| it.name == name)?.default.as_ref();
    source::inherit_parameters(&mut source, record, |name, value| default(name) != Some(value));
    let compiled = pipeline::compile(&source).map_err(|findings| {
        let run = shell_quote(record.run_id.as_str());
        session
            .notices()
            .info(format!("dagmar retry {run} --original    ignores the working tree"));
        Failure::Rejected(findings)
    })?;
    let shares_files = compiled.has_nested_artifacts;
    let mut current = submission::new(session, &source, compiled, record.run_id.clone())?;
    (current.tag, current.context.jobs) = (record.tag.clone(), context.jobs.filter(|_| is_local));
    if context.code_snapshot.is_some() || !is_local {
        submission::add_snapshot(session, &mut current)?;
    } else if shares_files {
        submission::serialize_shared_writes(session, &mut current)?;
    }
    // All generations log to one MLflow run.
    if let (Some(tracker), Some(earlier)) = (&mut current.context.tracker, &context.tracker)
        && tracker.target == earlier.target
    {
        tracker.mlflow_run_id.clone_from(&earlier.mlflow_run_id);
        if tracker.mlflow_run_id.is_some() {
            submission::add_tracking(session, &mut current)?;
        }
    }
    Ok(current)
}

/// Steps that run again within a live run are not waited for.
fn report_live_retry(record: &RunRecord, selection: &RetrySelection) -> Done {
    let run = &record.run_id;
    let files =
        record.context.code_snapshot.map(|_| format!(" with the files that {run} began with"));
    for step in selection.named().into_iter().flatten() {
        print_line(format!(
            "{run}/{} runs again{}",
            bracketed(step),
            files.as_deref().unwrap_or("")
        ))?;
    }
    Ok(Exit::Success)
}

fn selection(
    arguments: &RetryArguments,
    run: &RunId,
    graph: &Graph,
) -> Result<RetrySelection, Error> {
    let path = |step: &String| dotted(step).unwrap_or_else(|| step.clone());
    let mut steps: BTreeSet<String> = arguments.step.iter().map(path).collect();
    if !arguments.item.is_empty() {
        let map = match (steps.pop_first(), steps.is_empty()) {
            (Some(map), true) => map,
            (None, _) => only_map(graph)?,
            (Some(_), false) => {
                let message = "--item goes with one --step, which names its map";
                return Err(Error::new(Code::Usage, message)
                    .with_help(format!("dagmar retry {run} --step MAP --item 3"))
                    .with_help(format!("dagmar retry {run} --step 'MAP[3]' --step OTHER")));
            }
        };
        steps = arguments.item.iter().map(|item| format!("{map}.{item}")).collect();
    }
    Ok(RetrySelection::new(steps, arguments.all_failed))
}

/// The pipeline's only map, which is the default target of `--item`.
fn only_map(graph: &Graph) -> Result<String, Error> {
    let mut maps = Vec::new();
    find_maps(graph, SectionNo(0), "", &mut maps);
    match &mut maps[..] {
        [map] => Ok(std::mem::take(map)),
        [] => Err(Error::new(Code::Usage, "the pipeline has no map, so it has no items")
            .with_help("--step NAME instead of --item")),
        _ => {
            let names: Vec<String> = maps.iter().map(|map| bracketed(map)).collect();
            Err(Error::new(Code::Usage, format!("several maps have items: {}", names.join(", ")))
                .with_help("--step MAP --item N"))
        }
    }
}

/// Collects the dot paths of maps that occur once per run: those not nested in a map or a loop.
fn find_maps(graph: &Graph, section: SectionNo, around: &str, maps: &mut Vec<String>) {
    let steps = graph.section(section);
    for node in steps.nodes() {
        let NodeKind::Composite(composite) = steps.kind(node) else { continue };
        let (composite, path) =
            (graph.composite(composite), format!("{around}{}", steps.name(node)));
        if composite.is_map() {
            maps.push(path);
        } else if !composite.is_loop() {
            for (frame, body) in (0..).zip(composite.sections()) {
                let key = composite.key(frame, body);
                find_maps(graph, body, &format!("{path}.{key}."), maps);
            }
        }
    }
}
