//! `dagmar execute-step`: starts an exported run, executes one of its steps, or ends it.
//!
//! Users do not call this: it is the command of each container in a workflow exported to Argo or
//! Step Functions. That engine decides what runs when, and the containers share their state through
//! an object store. The plan holds the submission that was uploaded at export. Frames
//! are the items or branches of a composite step, over which the engine fans out.

use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use dagmar_compiler::export::INPUTS_VARIABLE;
use dagmar_run_log::watch::LogFragment;
use dagmar_run_log::{NodeRecord, NodeStatus, display};
use dagmar_standalone::exported::{
    Backoff, ExportStore, ExportedRun, GivenInputs, Invocation, parse_inputs,
};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::check_run_id;
use dagmar_types::log_text::LogStream;
use dagmar_types::step_path::{format_step_path, parse_step_path};
use dagmar_types::time::WallTime;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::follow::{self, FollowOptions, Verbosity};
use crate::render::{self, progress};
use crate::session::Session;
use crate::terminal;

#[derive(Clone, Debug, Args)]
pub struct ExecuteStepArguments {
    /// Dot path of the step. If omitted, run the finalizers, then archive and deliver the run
    step: Option<String>,
    /// Write the indices of the step's items or branches to this file instead of running it
    #[arg(long, value_name = "FILE", requires = "step")]
    frames: Option<PathBuf>,
    /// Like --frames, but write to a new object in the store
    #[arg(
        long,
        value_name = "NAME",
        requires = "step",
        conflicts_with = "frames"
    )]
    frames_name: Option<String>,
    /// Exit with 0 even if the step fails, for engines that retry on any other exit code
    #[arg(long, requires = "step")]
    repeated: bool,
    /// Only start the run, for the workflow or execution that this text identifies
    #[arg(long, value_name = "EXECUTION", conflicts_with = "step")]
    start: Option<String>,
    /// Directory in the store that has the inputs, under the run's ID
    #[arg(long, value_name = "DIRECTORY")]
    inputs: Option<String>,
    /// How long to try to deliver the run
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    delivery_timeout: u32,
    /// Run ID
    #[arg(long, value_name = "ID")]
    run: String,
    /// Object store for step records, artifacts and archives
    #[arg(long, value_name = "URL")]
    store: String,
    /// Environment variable whose value is masked in step output
    #[arg(long, value_name = "NAME")]
    masked: Vec<String>,
    /// Start time for the pipeline's timeout, such as 2026-12-24T06:00:00Z
    #[arg(long, value_name = "TIME")]
    start_time: Option<jiff::Timestamp>,
    /// Time for which the engine's schedule started the run
    #[arg(long, value_name = "TIME")]
    scheduled_time: Option<jiff::Timestamp>,
    /// Write a one-line termination message to this file
    #[arg(long, value_name = "FILE")]
    message: Option<PathBuf>,
    /// Hash of the exported plan
    #[arg(long, value_name = "HASH")]
    plan: String,
}

pub fn execute(session: &Session, arguments: &ExecuteStepArguments) -> CommandResult {
    let step = match &arguments.step {
        Some(escaped) => Some(parse_step_path(&dagmar_compiler::export::unescape_path(
            escaped,
        ))?),
        None => None,
    };
    // The engine replaces the container of a step, but not always the first and the last one.
    let timeout = match step {
        Some(_) => Duration::ZERO,
        None => Duration::from_secs(arguments.delivery_timeout.into()),
    };
    let notices = session.notices();
    let opened =
        Backoff::new(timeout, &notices).retry(|| open(session, arguments, step.as_deref()));
    let run = match opened {
        Ok(run) => run,
        // Another container would get the same inputs.
        Err(error) if error.code == Code::Usage => {
            return Ok(give_up(session, arguments, &[error]));
        }
        Err(error) => return Err(error.into()),
    };
    if arguments.start.is_some() {
        return Ok(Exit::Success);
    }
    let Some(path) = &step else {
        return end_run(session, arguments, &run, timeout);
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
) -> Result<ExportedRun, Error> {
    let project = session.state()?;
    project.prepare()?;
    let store = ExportStore::open(&arguments.store, &project.catalog())?;
    let invocation = Invocation {
        run: check_run_id(&arguments.run)?,
        plan_hash: &arguments.plan,
        step,
        inputs: read_inputs(arguments, &store)?,
        execution: arguments.start.as_deref(),
        scheduled_time: arguments.scheduled_time.map(WallTime::from),
        masked_variables: &arguments.masked,
        start_time: arguments.start_time.map(WallTime::from),
    };
    ExportedRun::open(project, store, &invocation, &session.notices())
}

fn read_inputs(
    arguments: &ExecuteStepArguments,
    store: &ExportStore,
) -> Result<GivenInputs, Error> {
    if let Some(directory) = &arguments.inputs {
        let name = format!("{directory}/{}", arguments.run);
        return parse_inputs(&store.block_on(store.shared.get_bytes(&name))?);
    }
    match std::env::var_os(INPUTS_VARIABLE) {
        Some(document) => parse_inputs(document.as_encoded_bytes()),
        None => Ok(GivenInputs::new()),
    }
}

/// Ends and delivers the run. A failed delivery fails this process, whatever the run's status.
fn end_run(
    session: &Session,
    arguments: &ExecuteStepArguments,
    run: &ExportedRun,
    timeout: Duration,
) -> CommandResult {
    let end = run.end(timeout, &session.notices())?;
    let line = progress::end_line(&end.completion.summary, &session.err);
    write_termination_message(arguments, &line);
    let reported = follow::report(
        session,
        end.completion,
        FollowOptions::new(Verbosity::Normal),
    );
    if end.failures.is_empty() {
        return reported;
    }
    Ok(give_up(session, arguments, &end.failures))
}

/// Prints errors, and returns the exit code after which Argo does not replace the pod.
fn give_up(session: &Session, arguments: &ExecuteStepArguments, errors: &[Error]) -> Exit {
    for error in errors {
        session.hint(&render::error::lines(error, &session.err).join("\n"));
    }
    let messages = Vec::from_iter(errors.iter().map(|error| error.message.as_str()));
    write_termination_message(arguments, &messages.join("; "));
    Exit::Failed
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
        LogStream::Metrics | LogStream::Usage => Ok(()),
    };
}
