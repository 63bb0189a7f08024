//! `dagmar execute-step`: executes one step of an exported run, or finalizes the run.
//!
//! Users do not call this: it is the command of each container in a workflow exported to Argo or
//! Step Functions. That engine decides what runs when, and the containers share their state through
//! an object store. The plan holds the graph and the context that were uploaded at export. Frames
//! are the items or branches of a composite step, over which the engine fans out.

use std::io::Write;
use std::path::PathBuf;

use clap::Args;
use dagmar_common::ids::check_run_id;
use dagmar_common::record::watch::{LogFragment, LogStream};
use dagmar_common::record::{NodeRecord, NodeStatus, display};
use dagmar_common::step_path::{format_step_path, parse_step_path};
use dagmar_common::time::WallTime;
use dagmar_compiler::PipelineSource;
use dagmar_standalone::exported::{ExportPlan, ExportStore, ExportedRun, Invocation};
use dagmar_submission::source;

use crate::exit::Exit;
use crate::failure::{CommandResult, Failure};
use crate::follow::{self, FollowOptions, Verbosity};
use crate::render::progress;
use crate::session::Session;
use crate::terminal;

#[derive(Clone, Debug, Args)]
pub struct ExecuteStepArguments {
    /// Dot path of the step. If omitted, run the finalizers and archive the run
    pub step: Option<String>,
    /// Write the indices of the step's items or branches to this file instead of running it
    #[arg(long, value_name = "FILE", requires = "step")]
    pub frames: Option<PathBuf>,
    /// Like --frames, but write to a new object in the store
    #[arg(
        long,
        value_name = "NAME",
        requires = "step",
        conflicts_with = "frames"
    )]
    pub frames_name: Option<String>,
    /// Exit with 0 even if the step fails, for engines that retry on any other exit code
    #[arg(long, requires = "step")]
    pub repeated: bool,
    /// Run ID
    #[arg(long, value_name = "ID")]
    pub run: String,
    /// Object store for step records, artifacts and archives
    #[arg(long, value_name = "URL")]
    pub store: String,
    /// Environment variable whose value is masked in step output
    #[arg(long, value_name = "NAME")]
    pub masked: Vec<String>,
    /// Start time for the pipeline's timeout, such as 2026-12-24T06:00:00Z
    #[arg(long, value_name = "TIME")]
    pub start_time: Option<jiff::Timestamp>,
    /// Time for which the engine's schedule started the run
    #[arg(long, value_name = "TIME")]
    pub scheduled_time: Option<jiff::Timestamp>,
    /// Write a one-line termination message to this file
    #[arg(long, value_name = "FILE")]
    pub message: Option<PathBuf>,
    /// Hash of the exported plan
    #[arg(long, value_name = "HASH")]
    pub plan: String,
}

pub fn execute(session: &Session, arguments: &ExecuteStepArguments) -> CommandResult {
    let step = match &arguments.step {
        Some(escaped) => Some(parse_step_path(&dagmar_export::unescape_path(escaped))?),
        None => None,
    };
    let run = open(session, arguments, step.as_deref())?;
    let Some(path) = &step else {
        let completion = run.finalize()?;
        write_termination_message(
            arguments,
            &progress::end_line(&completion.summary, &session.err),
        );
        return follow::report(session, completion, FollowOptions::new(Verbosity::Normal));
    };

    if let Some(file) = &arguments.frames {
        run.write_frames(path, file)?;
        return Ok(Exit::Success);
    }
    if let Some(name) = &arguments.frames_name {
        run.upload_frames(path, name)?;
        return Ok(Exit::Success);
    }

    if run.is_past_deadline() {
        let path = format_step_path(path);
        session.hint(&format!("{path} was not started: the run timed out"));
        return Ok(final_exit(arguments, Exit::Failed));
    }

    let node = run.execute_step(path, &print_output)?;
    let exit = report(session, arguments, &node);
    if node.status.has_ended() || run.is_past_deadline() {
        return Ok(final_exit(arguments, exit));
    }
    // The step was stopped before it had a result, so the engine should run it again.
    Ok(exit)
}

/// The exit code for a step that must not run again. With `--repeated` it is always 0, because the
/// engine repeats the step after any other code.
fn final_exit(arguments: &ExecuteStepArguments, exit: Exit) -> Exit {
    if arguments.repeated {
        Exit::Success
    } else {
        exit
    }
}

fn open(
    session: &Session,
    arguments: &ExecuteStepArguments,
    step: Option<&str>,
) -> Result<ExportedRun, Failure> {
    session.state()?.prepare()?;
    let store = ExportStore::open(&arguments.store, &session.state()?.catalog())?;
    let mut plan = ExportPlan::fetch(&store, &arguments.plan)?;
    // The graph is already compiled. This only binds the parameters, which arrive in environment
    // variables, and the logical time.
    let source = PipelineSource {
        file: plan.download_graph(&store)?,
        environment: source::environment(),
        scheduled_time: arguments.scheduled_time.map(WallTime::from),
        ..PipelineSource::default()
    };
    let compiled = source.compile().map_err(Failure::Rejected)?;
    plan.context.partition = compiled.context.partition;
    plan.context.scheduled_time = compiled.context.scheduled_time;
    let invocation = Invocation {
        run: check_run_id(&arguments.run)?,
        plan_hash: &arguments.plan,
        step,
        graph: compiled.graph,
        parameters: compiled.parameters,
        masked_variables: &arguments.masked,
        start_time: arguments
            .start_time
            .map(|time| WallTime(time.as_microsecond())),
    };
    Ok(ExportedRun::open(
        session.state()?,
        store,
        plan,
        invocation,
    )?)
}

/// Prints how a step has ended, and returns the exit code for it.
fn report(session: &Session, arguments: &ExecuteStepArguments, node: &NodeRecord) -> Exit {
    let path = format_step_path(&node.path);
    let (outcome, exit) = match node.status {
        NodeStatus::Succeeded => ("succeeded", Exit::Success),
        NodeStatus::Skipped => ("was skipped", Exit::Success),
        NodeStatus::Cancelled => ("was cancelled", Exit::Failed),
        // This exit code makes the engine start another pod, unless the whole workflow is
        // ending.
        NodeStatus::Waiting => ("was stopped", Exit::Interrupted),
        _ => ("failed", Exit::Failed),
    };

    let failed_attempt = match exit {
        Exit::Success => None,
        _ => node.attempts.last(),
    };
    let reason = if node.reason.is_empty() {
        failed_attempt
            .and_then(|attempt| attempt.reason)
            .map(display::exit_reason)
    } else {
        Some(node.reason.to_string())
    };

    let line = match reason {
        Some(reason) => format!("{path} {outcome}: {reason}"),
        None => format!("{path} {outcome}"),
    };
    session.hint(&line);
    write_termination_message(arguments, &line);

    // A step that could not start has no output, and its `last_lines` say why.
    if let Some(attempt) = failed_attempt
        && attempt.log.is_none()
        && !attempt.last_lines.is_empty()
    {
        session.hint(attempt.last_lines.trim_end());
    }
    exit
}

/// Writes a message that the other engine displays for this process.
fn write_termination_message(arguments: &ExecuteStepArguments, line: &str) {
    if let Some(file) = &arguments.message {
        // A failed write loses nothing: the output of this process has the same line.
        let _ = std::fs::write(file, line);
    }
}

fn print_output(fragment: &LogFragment) {
    // Ignore a closed stream: nobody is reading it.
    let _ = match fragment.stream {
        LogStream::Stdout => {
            let mut out = terminal::data_stdout();
            out.write_all(&fragment.bytes).and_then(|()| out.flush())
        }
        LogStream::Stderr => terminal::data_stderr().write_all(&fragment.bytes),
        LogStream::Metrics => Ok(()),
    };
}
