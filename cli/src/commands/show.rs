//! `dagmar show`: a run or a part of it, as tables or as the run log in JSON.

use std::time::Duration;

use clap::Args;
use dagmar_api::collect_metrics;
use dagmar_common::error::{Code, Error, shell_quote};
use dagmar_common::graph::decode;
use dagmar_common::record::json::StepIndex;
use dagmar_common::record::{RunLogEntry, RunState, RunSummary, display};
use dagmar_common::step_path::{format_step_path, format_step_reference};
use dagmar_daemon::clock;
use dagmar_proto::v1;
use dagmar_runs::step_trace;
use dagmar_runs::steps::find_step;
use dagmar_storage::trace::Trace;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::follow::retry_hint;
use crate::options::OutputFormat;
use crate::render;
use crate::render::environment;
use crate::render::failure_report::Failures;
use crate::render::metrics::Metrics;
use crate::render::runs::{self, Origin, StepTable};
use crate::render::text::escaped;
use crate::session::{RunTarget, Session, print_json, print_lines};

/// The process of a local run may hold its lock for a moment after it was killed.
const RETRY_DELAY: Duration = Duration::from_millis(50);
const COMMAND_LINES_MAX: usize = 20;

#[derive(Clone, Debug, Args)]
pub struct ShowArguments {
    /// RUN or RUN/STEP, where RUN is an ID, a unique prefix, @latest, @failed or an exported file
    #[arg(add = crate::completion::runs())]
    pub run: String,
    /// Show what a traced step read and wrote
    #[arg(long)]
    pub trace: bool,
    /// With --trace, list all paths and variables
    #[arg(short, long, requires = "trace")]
    pub verbose: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    pub output: OutputFormat,
}

pub fn execute(session: &Session, arguments: &ShowArguments) -> CommandResult {
    let target = session.resolve(&arguments.run)?;
    if arguments.trace {
        return show_trace(session, &target, arguments);
    }
    if arguments.output == OutputFormat::Json {
        session.print_run_log(&target)?;
        return Ok(Exit::Success);
    }

    let lines = match tables(session, &target) {
        // The run's process exited in the middle of its response.
        Err(error) if error.code == Code::Unreachable => {
            std::thread::sleep(RETRY_DELAY);
            tables(session, &target)?
        }
        lines => lines?,
    };
    print_lines(lines)?;
    Ok(Exit::Success)
}

fn show_trace(session: &Session, target: &RunTarget, arguments: &ShowArguments) -> CommandResult {
    let path = target.required_step("show", "--trace")?;
    let step = find_step(session.service.run_log(&target.run)?, path)?;
    let name = escaped(&format_step_reference(&target.run, path));
    if target
        .attempt
        .is_some_and(|attempt| attempt != step.last_attempt())
    {
        let error = Error::new(
            Code::NotFound,
            "only the last attempt of a step keeps its trace",
        );
        return Err(error
            .with_help(format!("dagmar show {} --trace", shell_quote(&name)))
            .into());
    }

    let blob = Trace::named_in(&step.outputs).ok_or_else(|| {
        Error::new(Code::NotFound, format!("{name} has no trace"))
            .with_detail("a task has one once it has finished with `cache: true` or `trace: true`")
            .with_help("dagmar run --trace    traces all steps")
    })?;
    let trace = step_trace::download(&*session.service, blob)?;
    match arguments.output {
        OutputFormat::Json => print_json(&render::trace::json(&trace))?,
        OutputFormat::Table => print_lines(render::trace::lines(&trace, arguments.verbose))?,
    }
    Ok(Exit::Success)
}

fn command_lines(command: &str) -> Vec<String> {
    let line = |(index, text): (usize, &str)| {
        let label = if index == 0 { "command" } else { "" };
        let text = if index == COMMAND_LINES_MAX {
            "…"
        } else {
            text
        };
        format!("  {label:<12}{}", escaped(text))
            .trim_end()
            .to_owned()
    };
    command
        .lines()
        .take(COMMAND_LINES_MAX + 1)
        .enumerate()
        .map(line)
        .collect()
}

fn files_to_review(session: &Session, target: &RunTarget) -> Result<Vec<String>, Error> {
    let mut lines = Vec::new();
    for explanation in session
        .service
        .explain(&target.run, target.path.as_deref())?
    {
        let files = render::catalog::shown_files(&target.run, &explanation);
        if !files.is_empty() {
            let step = escaped(&format_step_path(&explanation.path));
            lines.extend([String::new(), format!("files to review for {step}")]);
            lines.extend(files.iter().map(|line| format!("  {}", escaped(line))));
        }
    }
    Ok(lines)
}

fn tables(session: &Session, target: &RunTarget) -> Result<Vec<String>, Error> {
    let run = &target.run;
    let screen = &session.out;
    let run_log = session.service.run_log(run)?;
    let summary = RunSummary::of(&run_log.record, run_log.record.context.pipeline());
    let state = summary.state();
    let mut steps = StepTable::new(state, target.path.is_some());
    let mut failures = Failures::default();
    let mut metrics = Metrics::default();
    let mut filter = target.filter();
    let mut attempts = Vec::new();
    let mut usage = Vec::new();
    let context = &run_log.record.context;
    let mut is_single_step = false;
    let mut step_code = None;
    for entry in run_log.entries {
        filter.apply(entry?, &mut |entry| {
            if let RunLogEntry::Node(node) = &entry
                && target.path.as_deref() == Some(&*node.path)
            {
                attempts = runs::attempts(node, screen);
                is_single_step = node.frame_count == 0;
                let attempt = target
                    .attempt
                    .map_or(node.attempts.last(), |it| node.attempt(it));
                usage = attempt.map(runs::usage).unwrap_or_default();
                step_code = attempt
                    .and_then(|it| node.code_identity(context, &context.code_identities, it));
            }

            failures.push(&entry);
            metrics.push(&entry);
            steps.push(&entry);
            Ok::<(), Error>(())
        })?;
    }

    filter.check_found(run)?;
    let details = target
        .path
        .as_deref()
        .filter(|_| is_single_step)
        .map(|path| {
            let run_id = run.to_string();
            let path = format_step_path(path);
            session.service.step(v1::GetStepRequest { run_id, path })
        });
    let details = details.transpose()?.unwrap_or_default();

    let origin = Origin {
        parameters: &run_log.record.initial_parameters,
        code: step_code.map_or(&context.code_identities[..], std::slice::from_ref),
        submitter: run_log.record.context.submitter.as_ref(),
        trigger: &context.describe_trigger(),
    };
    let mut lines = runs::header(&summary, &origin, screen);
    lines.extend(command_lines(&details.command));
    lines.extend(usage);
    let result = runs::result(&run_log.record, &run_log.graph).filter(|_| target.path.is_none());
    lines.extend(result.map(|result| format!("  result      {result}")));
    if summary.ended_at.is_none()
        && state != RunState::Interrupted
        && let Some(eta) = session.service.eta(run)?
    {
        lines.push(format!(
            "  eta         {}",
            display::format_eta(eta, clock::wall())
        ));
    }

    lines.push(String::new());
    let needs_graph = steps.has_composites() || target.path.is_some();
    let graph = needs_graph.then(|| decode(&run_log.graph).ok()).flatten();
    let index = graph.as_ref().map(StepIndex::of);
    let step = index.as_ref().zip(target.path.as_deref());
    if let Some(description) = step.and_then(|(index, path)| index.description(path)) {
        lines.extend(description.lines().map(escaped));
        lines.push(String::new());
    }

    lines.extend(steps.lines(index.as_ref(), screen));
    lines.extend(attempts);
    if matches!(state, RunState::AwaitingApproval | RunState::Paused) {
        lines.extend(files_to_review(session, target)?);
    }
    if let Some(found) = details.environment.filter(|it| !it.system.is_empty()) {
        lines.extend([String::new(), environment::summary(&found)]);
    }

    if metrics.needs_logs() {
        let path = format_step_path(target.path.as_deref().unwrap_or_default());
        let request = v1::GetMetricsRequest {
            run_id: run.to_string(),
            path,
            ..Default::default()
        };
        // The run can be shown without them.
        let response = session.service.metrics(&request).and_then(collect_metrics);
        metrics.add_from_logs(&response.unwrap_or_default().attempts);
    }

    lines.extend(metrics.lines());
    let retry = retry_hint(run, summary.status, failures.first_unknown_step());
    let bundle = session.bundle.as_ref().map(|bundle| bundle.file.as_str());
    lines.extend(failures.lines(bundle.unwrap_or(run.as_str()), screen));
    let next = match (bundle, retry) {
        _ if state == RunState::Interrupted => vec![format!("  next   dagmar resume {run}")],
        (Some(file), Some(retry)) => {
            vec![
                format!("  next   dagmar import {}", shell_quote(file)),
                retry,
            ]
        }
        (_, retry) => Vec::from_iter(retry),
    };

    if !next.is_empty() {
        lines.push(String::new());
        lines.extend(next);
    }
    Ok(lines.iter().map(|line| session.suggesting(line)).collect())
}
