//! `dagmar retry`: continues an ended or paused run, and keeps the results that are still valid.
//!
//! The run keeps its ID. This module turns the flags into a request; the service decides which
//! steps run again, and returns that as a plan.

mod downstream;

use std::path::PathBuf;

use clap::Args;
use dagmar_api::{RunLog, StartedRun};
use dagmar_run_log::retry::{AdoptSteps, RetrySelection};
use dagmar_run_log::{AttemptStatus, RunLogEntry, RunRecord, unfold};
use dagmar_submission::RetryOptions;
use dagmar_types::collections::SortedSet;
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::graph::{Graph, NodeKind};
use dagmar_types::ids::{RunId, SectionNo};
use dagmar_types::step_path::{format_step_path, parse_step_path};
use downstream::DownstreamRebuild;

use crate::completion::runs;
use crate::exit::Exit;
use crate::failure::{CommandResult, Failure};
use crate::follow::{self, FollowOptions, LastAttempts};
use crate::options::{OutputFormat, ParameterArguments, VerbosityArguments};
use crate::session::{Session, print_line};
use crate::{render, source};

#[derive(Clone, Debug, Args)]
pub struct RetryArguments {
    /// Run to retry: an ID, a unique prefix, @latest, @failed, or PIPELINE@PARTITION for the latest
    /// run of a partition
    #[arg(add = runs())]
    run: String,
    /// Pipeline file to use [default: the run's pipeline file]
    file: Option<PathBuf>,
    /// Rerun this step and its dependents instead of the failed steps: NAME, `MAP[3]` or
    /// `MAP[3].STEP`. Works on live runs. Can be repeated
    #[arg(long, value_name = "NAME")]
    step: Vec<String>,
    /// Rerun the map item with this index. If there are several maps, select one with --step
    #[arg(long, value_name = "INDEX")]
    item: Vec<u32>,
    /// Accept the work of this failed step as done, without running it, and run its dependents. -p then
    /// sets its outputs instead of the run's parameters. Can be repeated
    #[arg(
        long,
        value_name = "STEP",
        requires = "message",
        conflicts_with = "params"
    )]
    adopt: Vec<String>,
    /// Reason for --adopt, recorded with your name
    #[arg(short, long, value_name = "REASON", requires = "adopt")]
    message: Option<String>,
    /// Include failed steps whose failure was handled
    #[arg(long, conflicts_with_all = ["step", "item"])]
    all_failed: bool,
    /// Keep the results of successful steps even if their source or traced files have changed, and
    /// those of steps with `idempotent: false` in any case
    #[arg(long)]
    keep_successful: bool,
    /// Use the recorded pipeline and code instead of the working tree
    #[arg(long, conflicts_with_all = ["file", "params", "config"])]
    original: bool,
    /// Use the current version of the deployed pipeline instead of the recorded one
    #[arg(long, conflicts_with_all = ["file", "params", "config", "original"])]
    latest: bool,
    /// Then rebuild everything that depends on the run's partition, in any deployed pipeline
    #[arg(long)]
    downstream: bool,
    /// With --downstream, also build the partitions whose results the rebuild refers to, if they are
    /// adopted or their runs were removed
    #[arg(long, requires = "downstream")]
    rebuild_inputs: bool,
    /// Show which steps would run and why, without running them
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    parameters: ParameterArguments,
    /// Output format. `json` prints the run log when the run finishes, or the plan of a dry run
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    #[arg(hide_default_value = true)]
    pub(crate) output: OutputFormat,
    /// Stream the logs of steps
    #[arg(long, conflicts_with = "quiet")]
    logs: bool,
    #[command(flatten)]
    verbosity: VerbosityArguments,
}

pub fn execute(session: &Session, arguments: &RetryArguments) -> CommandResult {
    session.set_quiet(arguments.verbosity.quiet);
    let run = session.resolve_run("retry", &arguments.run)?;
    let run_log = session.service.run_log(&run)?;
    let graph = run_log.decode_graph()?;
    let RunLog {
        record,
        graph: encoded_graph,
        entries,
    } = run_log;

    // The log stream includes the attempts before the retry. Note them, so that `--logs` skips
    // them.
    let earlier_attempts = if arguments.logs {
        Some(last_attempts(entries)?)
    } else {
        // The process of a local run does not exit while one of its streams is open.
        drop(entries);
        None
    };

    let mut options = retry_options(session, arguments, &run, &graph)?;
    let mark = adopt(arguments)?;
    if mark.is_some() {
        // The `-p` arguments are outputs of the adopted steps, not parameters of the run.
        options.overrides.parameters.clear();
    } else if arguments.original && !arguments.parameters.param.is_empty() {
        let error = Error::new(Code::Usage, "--original cannot be used with --param");
        return Err(error
            .with_help("remove --original to change parameters")
            .into());
    }
    let mut request =
        session
            .submission_builder()
            .retry_request(&record, encoded_graph, &options)?;
    request.mark = mark;

    // Plan this first, so that nothing is retried if the rest cannot follow.
    let downstream = if arguments.downstream {
        Some(DownstreamRebuild::plan(session, &record, arguments)?)
    } else {
        None
    };
    if arguments.dry_run {
        let plan = session.service.plan_retry(request)?;
        return match downstream {
            Some(downstream) => downstream.report_dry_run(&plan, arguments.output),
            None => follow::report_plan(&plan, arguments.output),
        };
    }

    let follow_options = FollowOptions {
        has_output: arguments.logs,
        earlier: earlier_attempts.as_ref(),
        ..FollowOptions::from_flags(arguments.verbosity, arguments.output)
    };
    let started = session.service.retry(request, follow_options.start_mode());
    let follow = |started| {
        follow_retry(
            session,
            started,
            &record,
            &options.selection,
            follow_options,
        )
    };
    if let Some(downstream) = downstream {
        return downstream.run_after(started, follow);
    }

    let exit = follow(started?)?;
    if exit == Exit::Success && record.context.deployment.is_some() {
        warn_if_not_counted(session, &run)?;
    }
    Ok(exit)
}

fn retry_options(
    session: &Session,
    arguments: &RetryArguments,
    run: &RunId,
    graph: &Graph,
) -> Result<RetryOptions, Failure> {
    let locate = |file| source::locate(session, &format!("retry {run}"), Some(file));
    Ok(RetryOptions {
        selection: selection(arguments, run, graph)?,
        keep_successful: arguments.keep_successful,
        use_original: arguments.original,
        use_latest: arguments.latest,
        file: arguments.file.as_deref().map(locate).transpose()?,
        overrides: source::overrides(&arguments.parameters),
    })
}

/// A retry can succeed and yet repair nothing, for example after a deploy has changed a parameter.
fn warn_if_not_counted(session: &Session, run: &RunId) -> Result<(), Error> {
    let context = session.service.run_log(run)?.record.context;
    if let Some(reason) = context.reason_not_counted() {
        session.warn(format!(
            "{run} does not count, and triggers nothing: {reason}"
        ));
    }
    Ok(())
}

fn follow_retry(
    session: &Session,
    started: StartedRun,
    record: &RunRecord,
    selection: &RetrySelection,
    follow_options: FollowOptions<'_>,
) -> CommandResult {
    let run = &record.run_id;
    // Without a plan, the steps were restarted within a run that is still live.
    let Some(plan) = &started.plan else {
        follow::report_start(session, &started);
        return report_live_retry(record, selection);
    };

    let reused = render::plan::reused_steps(plan.reused_count);
    session
        .notices()
        .info(format!("{run}  retry {}: {reused}", plan.generation));
    follow::report_start(session, &started);
    follow::to_end(session, started, follow_options)
}

/// The steps of `--adopt`, with the `-p` arguments as their outputs.
fn adopt(arguments: &RetryArguments) -> Result<Option<AdoptSteps>, Error> {
    // clap accepts `--adopt` and `--message` only together.
    let Some(reason) = arguments.message.clone() else {
        return Ok(None);
    };

    let steps = arguments.adopt.iter().map(|step| parse_step_path(step));
    let mut mark = AdoptSteps {
        steps: steps.collect::<Result<_, _>>()?,
        reason,
        ..Default::default()
    };
    for argument in &arguments.parameters.param {
        let usage =
            |problem| Error::new(Code::Usage, format!("-p {}: {problem}", sanitize(argument)));
        let (name, text) = argument
            .split_once('=')
            .ok_or_else(|| usage("expected name=value"))?;
        if mark
            .outputs
            .insert(name.to_owned(), text.to_owned())
            .is_some()
        {
            return Err(usage("the output is given twice"));
        }
    }
    Ok(Some(mark))
}

/// The number of the last finished attempt of each step.
fn last_attempts(
    entries: impl IntoIterator<Item = Result<RunLogEntry, Error>>,
) -> Result<LastAttempts, Error> {
    let mut last = LastAttempts::new();
    for entry in entries {
        unfold(entry?, &mut |entry| {
            if let RunLogEntry::Node(step) = entry {
                // An attempt that did not finish may be repeated under the same number.
                let finished = step.attempts.iter().rfind(|attempt| {
                    matches!(
                        attempt.status,
                        AttemptStatus::Succeeded | AttemptStatus::Failed
                    )
                });
                if let Some(attempt) = finished {
                    last.insert(step.path.clone(), attempt.number);
                }
            }
            Ok::<(), Error>(())
        })?;
    }
    Ok(last)
}

/// Names the steps that run again within a live run. The command does not wait for them.
fn report_live_retry(record: &RunRecord, selection: &RetrySelection) -> CommandResult {
    let run = &record.run_id;
    let files = record
        .context
        .code_snapshot
        .map(|_| format!(" with the original files of {run}"));
    for step in selection.named().into_iter().flatten() {
        print_line(format!(
            "retrying {run}/{}{}",
            format_step_path(step),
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
    let mut steps = arguments
        .step
        .iter()
        .map(|step| parse_step_path(step))
        .collect::<Result<SortedSet<_>, _>>()?;
    if arguments.item.is_empty() {
        return Ok(RetrySelection::new(steps, arguments.all_failed));
    }

    // With `--item`, `--step` names the map that has the items.
    if steps.len() > 1 {
        let message = "--item requires a single --step that selects the map";
        return Err(Error::new(Code::Usage, message)
            .with_help(format!("dagmar retry {run} --step MAP --item 3"))
            .with_help(format!("dagmar retry {run} --step 'MAP[3]' --step OTHER")));
    }
    let map = match steps.pop_first() {
        Some(map) => map,
        None => only_map(graph)?,
    };
    let items: SortedSet<String> = arguments
        .item
        .iter()
        .map(|item| format!("{map}.{item}"))
        .collect();
    Ok(RetrySelection::new(items, arguments.all_failed))
}

/// The pipeline's only map, which is the default target of `--item`.
fn only_map(graph: &Graph) -> Result<String, Error> {
    let root = SectionNo(0);
    let maps = find_maps(graph, root, "");
    match &maps[..] {
        [map] => Ok(map.clone()),
        [] => Err(
            Error::new(Code::Usage, "cannot use --item: the pipeline has no map")
                .with_help("--step NAME instead of --item"),
        ),
        _ => {
            let names: Vec<String> = maps.iter().map(|map| format_step_path(map)).collect();
            Err(Error::new(
                Code::Usage,
                format!(
                    "--item is ambiguous: the pipeline has several maps ({})",
                    names.join(", ")
                ),
            )
            .with_help("--step MAP --item N"))
        }
    }
}

/// Collects the dot paths of maps that occur once per run: those not nested in a map or a loop.
fn find_maps(graph: &Graph, section: SectionNo, prefix: &str) -> Vec<String> {
    let mut maps = Vec::new();
    let steps = graph.section(section);
    for node in steps.nodes() {
        let NodeKind::Composite(composite) = steps.kind(node) else {
            continue;
        };
        let composite = graph.composite(composite);
        let path = format!("{prefix}{}", steps.name(node));
        if composite.is_map() {
            maps.push(path);
        } else if !composite.is_loop() {
            for (frame, body) in (0..).zip(composite.sections()) {
                let key = composite.frame_key(frame, body);
                maps.extend(find_maps(graph, body, &format!("{path}.{key}.")));
            }
        }
    }
    maps
}
