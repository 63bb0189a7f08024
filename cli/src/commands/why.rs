//! `dagmar why`: explains the state of a run or a step.

use std::io::Write;

use clap::Args;
use dagmar_api::explanations::describe_shown_file;
use dagmar_api::no_such_step;
use dagmar_api::steps::find_step;
use dagmar_proto::v1;
use dagmar_run_log::display::missing_cache_status;
use dagmar_run_log::json::StepIndex;
use dagmar_run_log::watch::Explanation;
use dagmar_run_log::{ApprovalPrompt, NodeStatus, RunState};
use dagmar_types::cache_status::CacheStatus;
use dagmar_types::graph::{Graph, NodeKind, is_inside};
use dagmar_types::ids::RunId;
use dagmar_types::step_path::{format_step_path, to_dot_path};
use serde_json::Value as Json;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::OutputFormat;
use crate::render::catalog::{artifact_json, shown_files};
use crate::render::running_steps;
use crate::render::text::{escaped, step_name};
use crate::session::{RunTarget, Session, print_json, print_lines};
use crate::terminal::stdout;

#[derive(Clone, Debug, Args)]
pub struct WhyArguments {
    /// Run or step to explain: RUN or RUN/STEP
    #[arg(add = crate::completion::runs())]
    pub(crate) run: String,
    /// Explain the cache hit or miss of a step with `cache: true`
    #[arg(long)]
    cache: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    output: OutputFormat,
}

pub fn execute(session: &Session, arguments: &WhyArguments) -> CommandResult {
    let target = session.resolve(&arguments.run)?;
    if arguments.cache {
        return explain_cache(session, &target, arguments.output);
    }
    let mut reasons = session
        .service
        .explain(&target.run, target.path.as_deref())?;
    if reasons.is_empty()
        && let Some(path) = &target.path
    {
        return Err(no_such_step(&target.run, path).into());
    }

    let state = session.service.summary(&target.run)?.state();
    let request = target.running_steps_request();
    let running = session.service.running_steps(&request)?.steps;
    add_usage(
        &mut reasons,
        &running[..running.len().min(running_steps::ROWS_MAX)],
    );
    match arguments.output {
        OutputFormat::Json => print_json(&serde_json::json!({
            "run_id": target.run.as_str(),
            "is_interrupted": state == RunState::Interrupted,
            "reasons": reasons.iter().map(reason_json).collect::<Vec<_>>(),
            "running_steps": Json::from_iter(
                running.iter().map(|step| running_steps::json(&target.run, step))
            ),
        }))?,
        OutputFormat::Table => {
            print_reasons(session, &target.run, state, &reasons)?;
            if running.iter().any(|step| step.process.is_some()) {
                let path = target.path.as_deref().map(format_step_path);
                session.hint(&running_steps::stacks_hint(&target.run, path.as_deref()));
            }
        }
    }
    Ok(Exit::Success)
}

/// Adds what each process uses to the explanation of its step.
fn add_usage(reasons: &mut [Explanation], running: &[v1::RunningStep]) {
    for step in running {
        let Some(process) = &step.process else {
            continue;
        };
        let path = to_dot_path(&step.path);
        // The explanation of a step with ranks has a line for each.
        let is_about_it = |reason: &&mut Explanation| is_inside(&path, &reason.path);
        let innermost = reasons.iter_mut().filter(is_about_it);
        if let Some(reason) = innermost.max_by_key(|reason| reason.path.len()) {
            let mut detail = running_steps::describe(process);
            if *reason.path != *path {
                detail = format!("{} on {}: {detail}", step.path, step.worker);
            }
            reason.details.push(detail);
        }
    }
}

fn print_reasons(
    session: &Session,
    run: &RunId,
    state: RunState,
    reasons: &[Explanation],
) -> std::io::Result<()> {
    let mut out = stdout();
    for reason in reasons {
        let subject = match &*reason.path {
            "" => run.to_string(),
            path => format!("{run}/{}", step_name(path)),
        };
        let message = session.suggesting(&escaped(&reason.message));
        writeln!(out, "{subject}  {message}")?;

        let files = shown_files(run, reason);
        for detail in reason.details.iter().chain(&files) {
            writeln!(out, "  {}", session.suggesting(&escaped(detail)))?;
        }
    }
    if state == RunState::Interrupted {
        writeln!(
            out,
            "{run} was interrupted; to continue: dagmar resume {run}"
        )?;
    }
    out.flush()
}

fn reason_json(reason: &Explanation) -> Json {
    let mut json = serde_json::json!({
        "path": format_step_path(&reason.path),
        "sentence": reason.message,
        "details": reason.details,
    });
    if let Some(prompt) = &reason.approval {
        json["approval"] = prompt_json(prompt);
    }
    json
}

fn prompt_json(prompt: &ApprovalPrompt) -> Json {
    let artifacts = prompt
        .files
        .iter()
        .map(|file| artifact_json(&describe_shown_file(file)));
    serde_json::json!({
        "message": prompt.message,
        "artifacts": artifacts.collect::<Vec<_>>(),
        "missing": prompt.missing,
        "truncated": prompt.is_truncated,
    })
}

fn explain_cache(session: &Session, target: &RunTarget, output: OutputFormat) -> CommandResult {
    let path = target.required_step("why", "--cache")?;
    let run_log = session.service.run_log(&target.run)?;
    let graph = run_log.decode_graph()?;
    let step = find_step(run_log, path)?;
    let status = step.metadata.cache.as_deref();
    let (summary, details) = match status {
        Some(status) => status.explain(),
        None => (
            explain_no_lookup(&graph, path, step.status).to_owned(),
            Vec::new(),
        ),
    };
    if output == OutputFormat::Json {
        print_json(&serde_json::json!({
            "run_id": target.run.as_str(),
            "path": format_step_path(path),
            "sentence": summary,
            "cache": status.map(CacheStatus::to_json),
        }))?;
    } else {
        let summary = format!("{}/{}  {}", target.run, step_name(path), escaped(&summary));
        let details = details
            .iter()
            .map(|detail| format!("  {}", escaped(detail)));
        print_lines(std::iter::once(summary).chain(details))?;
    }
    Ok(Exit::Success)
}

/// Why the step at `path` has recorded neither a cache hit nor a miss.
fn explain_no_lookup(graph: &Graph, path: &str, status: NodeStatus) -> &'static str {
    let Some(NodeKind::Task(task)) = StepIndex::of(graph).kind(path) else {
        return "not cached: only tasks are cached; name a step inside this one";
    };
    match graph.task(task).cache {
        Some(_) => missing_cache_status(status),
        None => "not cached: the step does not set `cache: true`",
    }
}
