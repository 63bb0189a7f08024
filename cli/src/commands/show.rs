//! `dagmar show`: a run or a part of it, as tables or as the run log in JSON.
//!
//! A run log is a stream with an entry for each step and each frame (an item or branch of a
//! composite step). It can be huge, so the tables are filled in one pass and keep only the rows
//! that they will show.

use std::time::Duration;

use clap::Args;
use dagmar_api::steps::find_step;
use dagmar_api::{RunLog, RunLogEntries, list_deliveries};
use dagmar_daemon::clock;
use dagmar_diff::recorded_run::step_trace;
use dagmar_proto::v1;
use dagmar_run_log::json::StepIndex;
use dagmar_run_log::{NodeRecord, RunLogEntry, RunRecord, RunState, RunSummary, display};
use dagmar_submission::code_snapshot::list_paths;
use dagmar_types::collections::SortedMap;
use dagmar_types::context::{CodeIdentity, ProjectEdit, RunContext};
use dagmar_types::error::{Code, Error, sanitize, shell_quote};
use dagmar_types::formatting::format_bytes;
use dagmar_types::graph::{decode, has_pass_env};
use dagmar_types::ids::Digest;
use dagmar_types::step_path::{format_step_path, format_step_reference};
use serde_json::json;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::follow::retry_hint;
use crate::options::OutputFormat;
use crate::render::failure_report::Failures;
use crate::render::runs::{self, Origin, StepTable};
use crate::render::text::escaped;
use crate::render::{self, Screen, environment, running_steps};
use crate::session::{RunTarget, Session, print_json, print_lines};

/// The wait before a second read: a killed process may hold the lock of its run for a moment.
const RETRY_DELAY: Duration = Duration::from_millis(50);
const COMMAND_LINES_MAX: usize = 20;
const ENVIRONMENTS_MAX: usize = 5;

#[derive(Clone, Debug, Args)]
pub struct ShowArguments {
    /// RUN or RUN/STEP, where RUN is an ID, a unique prefix, @latest, @failed, PIPELINE@PARTITION or an
    /// exported file
    #[arg(add = crate::completion::runs())]
    pub(crate) run: String,
    /// Show what a traced step read and wrote
    #[arg(long)]
    trace: bool,
    /// With --trace, list all paths and variables
    #[arg(short, long, requires = "trace")]
    verbose: bool,
    /// Show where the running steps are: their processes, and the stacks of Python
    #[arg(long, conflicts_with = "trace")]
    stacks: bool,
    /// Show only what the run takes in storage, including files that other runs share
    #[arg(long, conflicts_with_all = ["trace", "stacks"])]
    size: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    output: OutputFormat,
}

pub fn execute(session: &Session, arguments: &ShowArguments) -> CommandResult {
    let target = session.resolve(&arguments.run)?;
    if arguments.trace {
        return show_trace(session, &target, arguments);
    }
    if arguments.size {
        return show_size(session, &target, arguments.output);
    }
    if arguments.stacks {
        return show_stacks(session, &target, arguments.output);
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
    if target.path.is_none() {
        crate::follow::warn_about_python(session, &target.run);
    }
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

    let blob = step.metadata.trace.ok_or_else(|| {
        Error::new(Code::NotFound, format!("{name} has no trace"))
            .with_detail("a task has one once it has finished with `cache: true` or `trace: true`")
            .with_help("dagmar run --trace    traces all steps")
    })?;
    if let Some(bundle) = &session.bundle {
        bundle.unpack_blobs()?;
    }
    let trace = step_trace::download(&*session.service, blob)?;
    match arguments.output {
        OutputFormat::Json => print_json(&render::trace::json(&trace))?,
        OutputFormat::Table => print_lines(render::trace::lines(&trace, arguments.verbose))?,
    }
    Ok(Exit::Success)
}

fn show_size(session: &Session, target: &RunTarget, output: OutputFormat) -> CommandResult {
    let run = &target.run;
    if target.path.is_some() {
        let error = Error::new(Code::Usage, "--size needs a run, not a step");
        return Err(error.with_help(format!("dagmar show {run} --size")).into());
    }
    let run_ids = vec![run.to_string()];
    let sizes = session.service.sizes(v1::GetRunSizesRequest { run_ids })?;
    let bytes = sizes.size_bytes.get(run.as_str());
    let bytes = *bytes.ok_or_else(|| {
        Error::new(
            Code::StillRunning,
            format!("{run} has no size until it has ended"),
        )
        .with_help(format!("dagmar wait {run}"))
    })?;
    match output {
        OutputFormat::Json => print_json(&json!({ "run_id": run.as_str(), "size_bytes": bytes }))?,
        OutputFormat::Table => {
            print_lines([format!("{run}  {}", format_bytes(bytes))])?;
            session.hint(&format!(
                "to free what no other run shares: dagmar rm {run}"
            ));
        }
    }
    Ok(Exit::Success)
}

fn show_stacks(session: &Session, target: &RunTarget, output: OutputFormat) -> CommandResult {
    let run = &target.run;
    let running = session
        .service
        .running_steps(&v1::ListRunningStepsRequest {
            include_stacks: true,
            ..target.running_steps_request()
        })?;
    if output == OutputFormat::Json {
        let steps = running.steps.iter();
        print_json(&steps.map(|step| running_steps::json(run, step)).collect())?;
        return Ok(Exit::Success);
    }

    if running.steps.is_empty() {
        let name = match &target.path {
            Some(path) => escaped(&format_step_reference(run, path)),
            None => run.to_string(),
        };
        let error = Error::new(Code::NotFound, format!("nothing is running in {name}"))
            .with_detail("a step that has timed out or crashed has its stacks in its log")
            .with_help(format!("dagmar why {}", shell_quote(&name)));
        return Err(error.into());
    }
    print_lines(running_steps::stacks(run, &running, &session.out))?;
    Ok(Exit::Success)
}

/// The first lines of a command, followed by an ellipsis if it has more.
fn command_lines(command: &str) -> Vec<String> {
    let mut lines = Vec::new();
    for (index, text) in command.lines().take(COMMAND_LINES_MAX + 1).enumerate() {
        let label = if index == 0 { "command" } else { "" };
        let text = if index == COMMAND_LINES_MAX {
            "…"
        } else {
            text
        };
        let line = format!("  {label:<12}{}", escaped(text));
        lines.push(line.trim_end().to_owned());
    }
    lines
}

/// What one pass over the entries of a run log finds.
struct Findings<'a> {
    steps: StepTable,
    failures: Failures,
    selected: SelectedStep<'a>,
    /// For each distinct environment, the first step that ran in it.
    environments: SortedMap<Digest, String>,
}

impl<'a> Findings<'a> {
    fn read(
        entries: RunLogEntries,
        target: &RunTarget,
        state: RunState,
        context: &'a RunContext,
        screen: &Screen,
    ) -> Result<Self, Error> {
        let mut findings = Findings {
            steps: StepTable::new(state, target.path.is_some()),
            failures: match target.path {
                Some(_) => Failures::including_caught(),
                None => Failures::default(),
            },
            selected: SelectedStep::default(),
            environments: SortedMap::new(),
        };

        let mut filter = target.filter();
        for entry in entries {
            filter.apply(entry?, &mut |entry| {
                if let RunLogEntry::Node(node) = &entry
                    && target.path.as_deref() == Some(&*node.path)
                {
                    findings.selected = SelectedStep::new(node, target.attempt, context, screen);
                }
                findings.note_environment(&entry);
                findings.failures.push(&entry);
                findings.steps.push(&entry);
                Ok::<(), Error>(())
            })?;
        }
        filter.check_found(&target.run)?;
        Ok(findings)
    }

    fn note_environment(&mut self, entry: &RunLogEntry) {
        if let RunLogEntry::Node(node) = entry
            && self.environments.len() < ENVIRONMENTS_MAX
            && let Some(blob) = node.metadata.environment
        {
            let step = || format_step_path(&node.path);
            self.environments.entry(blob).or_insert_with(step);
        }
    }
}

/// The details that are shown for `RUN/STEP`. They stay empty if the target is a whole run.
#[derive(Default)]
struct SelectedStep<'a> {
    /// Whether a step is selected, and has no items or branches inside it.
    is_leaf: bool,
    attempt_lines: Vec<String>,
    usage_lines: Vec<String>,
    code: Option<&'a CodeIdentity>,
    /// The project files that changed during the selected attempt, by default the last one.
    /// None without such an attempt; the edits of the whole run are shown then.
    edits: Option<Vec<&'a ProjectEdit>>,
}

impl<'a> SelectedStep<'a> {
    fn new(
        node: &NodeRecord,
        attempt: Option<u32>,
        context: &'a RunContext,
        screen: &Screen,
    ) -> Self {
        let attempt = match attempt {
            Some(number) => node.attempt(number),
            None => node.attempts.last(),
        };
        let mut usage_lines = attempt.map(runs::usage).unwrap_or_default();
        if let Some(gpu) = &node.metadata.gpu
            && attempt == node.attempts.last()
        {
            usage_lines.extend(runs::gpu_usage(gpu));
        }
        SelectedStep {
            is_leaf: node.frame_count == 0,
            edits: attempt.map(|attempt| attempt.project_edits(context)),
            attempt_lines: [runs::attempts(node, screen), runs::ranks(node, screen)].concat(),
            usage_lines,
            code: attempt
                .and_then(|attempt| node.code_identity(context, &context.code_identities, attempt)),
        }
    }
}

fn tables(session: &Session, target: &RunTarget) -> Result<Vec<String>, Error> {
    let screen = &session.out;
    let RunLog {
        record,
        graph,
        entries,
    } = session.service.run_log(&target.run)?;
    let context = &record.context;
    let summary = RunSummary::of(&record, context.pipeline());
    let state = summary.state();

    let Findings {
        steps,
        failures,
        selected,
        environments,
    } = Findings::read(entries, target, state, context, screen)?;
    let details = match &target.path {
        Some(path) if selected.is_leaf => session.service.step(v1::GetStepRequest {
            run_id: target.run.to_string(),
            path: format_step_path(path),
        })?,
        _ => v1::GetStepResponse::default(),
    };

    let mut lines = header_lines(&record, &summary, selected.code, screen);
    lines.extend(edits_line(context, selected.edits));
    lines.extend(command_lines(&details.command));
    lines.extend(selected.usage_lines);
    if target.path.is_none()
        && let Some(result) = runs::result(&record, &graph)
    {
        lines.push(format!("  result      {result}"));
    }
    lines.extend(eta_line(session, target, &summary)?);
    lines.extend(pass_env_lines(&graph, target, context, screen));
    lines.push(String::new());

    lines.extend(step_lines(steps, &graph, target, screen));
    lines.extend(selected.attempt_lines);
    if summary.ended_at.is_none() {
        let request = target.running_steps_request();
        let running = session.service.running_steps(&request)?;
        lines.extend(running_steps::table(
            &running.steps,
            running.total_size,
            screen,
        ));
    }
    if let Some(found) = &details.environment
        && !found.system.is_empty()
    {
        lines.extend([String::new(), environment::summary(found)]);
    }
    // An exported run comes from another machine, whose software the reader does not know.
    if session.bundle.is_some() && target.path.is_none() {
        lines.extend(environment_lines(
            session,
            target,
            environments.into_values(),
        )?);
    }

    // Only a generation that has ended can have outstanding deliveries.
    if target.path.is_none() && (summary.ended_at.is_some() || summary.generation > 0) {
        lines.extend(delivery_lines(session, target));
    }
    if target.path.is_none() {
        let status = session.service.result_status(&target.run)?;
        lines.extend(render::results::run_lines(&status, screen));
    }
    lines.extend(closing_lines(session, target, &summary, failures));
    Ok(lines.iter().map(|line| session.suggesting(line)).collect())
}

/// Describes the run and its origin. `step_code` replaces the run's code if a step is selected.
fn header_lines(
    record: &RunRecord,
    summary: &RunSummary,
    step_code: Option<&CodeIdentity>,
    screen: &Screen,
) -> Vec<String> {
    let context = &record.context;
    let origin = Origin {
        parameters: &record.initial_parameters,
        code: step_code.map_or(&context.code_identities[..], std::slice::from_ref),
        submitter: context.submitter.as_ref(),
        trigger: &context.describe_trigger(),
        references: &context.describe_references(),
    };
    let mut lines = runs::header(summary, &origin, screen);
    if let Some(reason) = context.reason_not_counted() {
        let reason = sanitize(reason);
        lines.push(format!("  note        does not count: {reason}"));
    }
    lines
}

/// Names the files that were edited during the run, or only the edits that concern a selected step.
fn edits_line<'a>(
    context: &'a RunContext,
    step_edits: Option<Vec<&'a ProjectEdit>>,
) -> Option<String> {
    let edits = step_edits.unwrap_or_else(|| context.project_edits.iter().collect());
    let names = list_paths(ProjectEdit::names(edits))?;
    Some(format!("  changed     {names} (during the run)"))
}

/// A line for the environment of each of these steps, after an empty one.
fn environment_lines(
    session: &Session,
    target: &RunTarget,
    steps: impl Iterator<Item = String>,
) -> Result<Vec<String>, Error> {
    let mut lines = Vec::new();
    for path in steps {
        let run_id = target.run.to_string();
        let details = session.service.step(v1::GetStepRequest { run_id, path })?;
        let found = details.environment.filter(|found| !found.system.is_empty());
        lines.extend(found.as_ref().map(environment::summary));
    }
    lines.sort();
    lines.dedup();
    if !lines.is_empty() {
        lines.insert(0, String::new());
    }
    Ok(lines)
}

fn pass_env_lines(
    graph: &[u8],
    target: &RunTarget,
    context: &RunContext,
    screen: &Screen,
) -> Vec<String> {
    // Check the encoded graph first, because decoding a large one is expensive.
    if has_pass_env(graph) == Ok(true)
        && let Ok(graph) = decode(graph)
    {
        return render::pass_env::lines(&graph, target.path.as_deref(), context, screen);
    }
    Vec::new()
}

fn eta_line(
    session: &Session,
    target: &RunTarget,
    summary: &RunSummary,
) -> Result<Option<String>, Error> {
    if summary.ended_at.is_some() || summary.state() == RunState::Interrupted {
        return Ok(None);
    }
    let eta = session.service.eta(&target.run)?;
    Ok(eta.map(|eta| format!("  eta         {}", display::format_eta(eta, clock::wall()))))
}

/// The table of steps, below the description of the selected one.
fn step_lines(steps: StepTable, graph: &[u8], target: &RunTarget, screen: &Screen) -> Vec<String> {
    // The graph only supplies descriptions and words such as "items". Decode it only if needed, and
    // do without it on an error.
    let graph = if steps.has_composites() || target.path.is_some() {
        decode(graph).ok()
    } else {
        None
    };
    let index = graph.as_ref().map(StepIndex::of);

    let mut lines = Vec::new();
    if let Some(index) = &index
        && let Some(path) = &target.path
        && let Some(description) = index.description(path)
    {
        lines.extend(description.lines().map(escaped));
        lines.push(String::new());
    }
    lines.extend(steps.lines(index.as_ref(), screen));
    lines
}

fn delivery_lines(session: &Session, target: &RunTarget) -> Vec<String> {
    let owed = match list_deliveries(&*session.service, Some(&target.run)) {
        Ok(owed) => render::deliveries::lines(&owed),
        // The run can be shown all the same.
        Err(error) => vec![format!("unknown: {}", escaped(&error.message))],
    };
    if owed.is_empty() {
        return owed;
    }

    let mut lines = vec![String::new(), "deliveries".to_owned()];
    lines.extend(owed.iter().map(|line| format!("  {line}")));
    lines.push(format!("  next   dagmar deliver {}", target.run));
    lines
}

/// The failures, and the commands that continue the run.
fn closing_lines(
    session: &Session,
    target: &RunTarget,
    summary: &RunSummary,
    failures: Failures,
) -> Vec<String> {
    let run = &target.run;
    let retry = retry_hint(run, summary.status, failures.first_unknown_step());
    let bundle = session.bundle.as_ref().map(|bundle| bundle.file.as_str());
    let mut lines = failures.lines(bundle.unwrap_or(run.as_str()), &session.out);

    if summary.state() == RunState::Interrupted {
        lines.push(String::new());
        lines.push(format!("  next   dagmar resume {run}"));
    } else if let Some(retry) = retry {
        lines.push(String::new());
        // A bundle is read-only, so its run must be imported before a retry.
        if let Some(file) = bundle {
            lines.push(format!("  next   dagmar import {}", shell_quote(file)));
        }
        lines.push(retry);
    }
    lines
}
