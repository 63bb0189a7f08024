//! `dagmar run --cache -- COMMAND`: one command with the cache, for a Makefile or a CI job.
//!
//! The command becomes a pipeline of one step, and its run is recorded like any other. Seen from
//! outside, though, this process must behave like the command itself: it has the same output and the
//! same exit status. `dagmar_environment::local::attached` connects the command to our streams.

use std::io::{self, ErrorKind};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use clap::Args;
use crossbeam_channel::{never, select};
use dagmar_api::{Cancellation, ForegroundRun, Notices, new_request_id};
use dagmar_compiler::CompiledPipeline;
use dagmar_diff::recorded_run::step_trace;
use dagmar_environment::local::attached::{self, CommandCaller, EndedCommand};
use dagmar_environment::task::location::runs_directly;
use dagmar_environment::task::variables::PYTHON_UNBUFFERED;
use dagmar_run_log::watch::RunChange;
use dagmar_run_log::{NodeRecord, RunLogEntry, RunStatus, Submission};
use dagmar_submission::SubmissionBuilder;
use dagmar_submission::source::PipelineFile;
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{self, AttachedStreams};
use dagmar_types::ids::RunId;
use dagmar_types::time::Span;
use serde_json::{Value as Json, json};

use super::RunArguments;
use crate::exit::Exit;
use crate::failure::{CommandResult, Failure};
use crate::follow::{self, FollowOptions, Verbosity};
use crate::options::parse_duration;
use crate::session::Session;
use crate::{render, single_command, source, terminal};

const HEADING: &str = "Caching a command";
const OPEN_STDIN_WARNING: &str = "dagmar cannot cache a command whose stdin is left open; \
                          add `< /dev/null` if it needs no input";

#[derive(Clone, Debug, Default, Args)]
pub struct CacheArguments {
    /// Skip COMMAND if nothing that it used has changed. Its output and exit code are passed on
    #[arg(long, requires = "command", help_heading = HEADING)]
    #[arg(conflicts_with_all = [
        "file", "step", "use_cached", "output", "from", "debug", "jobs", "isolated", "detach",
        "logs", "idempotency_key", "force_step",
    ])]
    pub(crate) cache: bool,
    /// Neither check nor restore the files that match. Can be repeated
    #[arg(long, value_name = "PATTERN", help_heading = HEADING)]
    ignore: Vec<String>,
    /// Reuse the result even if this variable has changed. `*` matches any text. Can be repeated
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    ignore_env: Vec<String>,
    /// Give the command only these variables and basics such as PATH. Without NAME, only the basics.
    /// Can be repeated
    #[arg(long, value_name = "NAME", num_args = 0..=1, help_heading = HEADING)]
    pass_env: Option<Vec<String>>,
    /// Reuse the result only for this long, such as 1d, even if the command uses the network
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, help_heading = HEADING)]
    ttl: Option<Span>,
    /// Reuse the result even if the command uses the network
    #[arg(long, help_heading = HEADING)]
    ignore_network: bool,
}

impl CacheArguments {
    /// Refuses the options of `--cache` in a run without it. Clap's `requires` would not, if an
    /// argument that conflicts with `--cache` is present, such as a pipeline file.
    pub fn check_unused(&self) -> Result<(), Error> {
        if self.step_keys() == CacheArguments::default().step_keys() {
            return Ok(());
        }
        let message = "the options for caching a command require --cache";
        Err(Error::new(Code::Usage, message)
            .with_detail("a pipeline has them under its keys `cache` and `pass_env`")
            .with_help("dagmar run --cache [OPTIONS] -- COMMAND"))
    }

    /// The flags as the keys of a step.
    fn step_keys(&self) -> Json {
        let mut cache = json!({ "ignore": self.ignore, "ignore_env": self.ignore_env });
        if let Some(ttl) = self.ttl {
            cache["ttl"] = json!(ttl.to_exact_text());
        }
        if self.ignore_network {
            cache["network"] = json!("ignore");
        }
        let mut keys = json!({ "cache": cache });
        if let Some(names) = &self.pass_env {
            keys["pass_env"] = json!(names);
        }
        keys
    }
}

pub fn execute(session: &Session, arguments: &RunArguments) -> CommandResult {
    if !session.service.shares_working_tree() {
        return Err(Error::new(Code::Usage, "--cache only works for local runs")
            .with_detail("the command uses the files and the streams of this machine")
            .with_help("add --local, or set `cache: true` in a pipeline for the cluster")
            .into());
    }

    // A program that reads our stderr must find only what the command has written.
    let verbosity = arguments.verbosity;
    let explains = !verbosity.quiet && (verbosity.verbose || terminal::is_stderr_terminal());
    session.set_quiet(!explains);
    let notices = if explains {
        session.notices()
    } else {
        Notices::new(|_, _| {})
    };

    let streams = attached::prepare_streams(&arguments.command).map_err(cannot_run)?;
    let builder = SubmissionBuilder::new(&*session.service, &session.project, notices)
        .with_options(super::run_options(arguments)?)?;
    let pipeline = compile(session, &builder, arguments, streams)?;
    if arguments.dry_run {
        let reuses_run = false;
        let submission = builder.build_dry_run(pipeline, reuses_run)?;
        return super::dry_run(session, submission, None, arguments.output);
    }

    let caller = CommandCaller::listen(streams).map_err(cannot_run)?;
    let was_input_idle = attached::is_input_idle();
    let exit = run(session, &caller, builder.build(pipeline)?, explains)?;

    // The user has not asked for this pipe, and would otherwise never learn why nothing is cached.
    if was_input_idle && attached::is_input_idle() && !explains && !verbosity.quiet {
        session.warn(OPEN_STDIN_WARNING);
    }
    Ok(exit)
}

fn compile(
    session: &Session,
    builder: &SubmissionBuilder<'_>,
    arguments: &RunArguments,
    streams: AttachedStreams,
) -> Result<CompiledPipeline, Failure> {
    let keys = arguments.resources.added_to(arguments.caching.step_keys());
    let directory = session.project.subdirectory();
    let inline = single_command::cached_command(&arguments.command, directory, keys);
    let file = PipelineFile::inline(inline.name, inline.text);
    let source = source::build(session, file, &arguments.parameters);
    let mut pipeline = builder.compile(&source)?;
    builder.check_place(&source, &pipeline)?;
    super::force_steps(builder, &mut pipeline, arguments)?;

    let mut graph =
        graph::decode(&pipeline.graph).map_err(|error| Error::from_cause(Code::BadGraph, error))?;
    let is_elsewhere = builder.needs_export(&pipeline) || !graph.tasks.iter().all(runs_directly);
    if is_elsewhere || pipeline.context.is_mocked() {
        let message = "--cache does not work with the executor of this configuration";
        let help = "use a configuration with a local executor, or `cache: true` in a pipeline";
        return Err(Error::new(Code::Usage, message).with_help(help).into());
    }
    for task in &mut graph.tasks {
        task.attached_streams = Some(streams);
        let env = &mut task.environment.env;
        env.push((PYTHON_UNBUFFERED.to_owned(), python_unbuffered()));
        env.sort();
    }
    pipeline.graph = graph::encode(&graph).into();
    Ok(pipeline)
}

/// The command always writes to a pipe, for which Python collects its output in a buffer. That is
/// turned off only where Python would have had a terminal. An empty value means the default.
fn python_unbuffered() -> String {
    match std::env::var(PYTHON_UNBUFFERED) {
        Ok(chosen) if !chosen.is_empty() => chosen,
        _ if terminal::is_stdout_terminal() => "1".to_owned(),
        _ => String::new(),
    }
}

fn run(
    session: &Session,
    caller: &CommandCaller,
    submission: Submission,
    explains: bool,
) -> CommandResult {
    let options = FollowOptions {
        has_result: false,
        ..FollowOptions::new(Verbosity::Normal)
    };
    let started = super::submit(session, submission, None, options.start_mode())?;
    let run = &started.run;
    let Some(foreground) = started.foreground else {
        return Err(Error::new(Code::Internal, "the run started in another process").into());
    };
    let executed = serve(session, run, &*foreground, caller)?;
    let completion = foreground.finish()?;
    caller.restore_signals();

    let status = completion.summary.status;
    let ended = match (executed, status) {
        (Some(ended), _) if !ended.status.success() => ended,
        (Some(ended), RunStatus::Succeeded) => ended,
        (None, RunStatus::Succeeded) => replay(session, &only_step(session, run)?)?,
        (_, RunStatus::Cancelled) => return Ok(Exit::Cancelled),
        // The command is not to blame for this failure, so its output does not explain it.
        _ => return follow::report(session, completion, options),
    };

    session.warn_all(&completion.warnings);
    if explains && let Some(cache) = &only_step(session, run)?.metadata.cache {
        let advice = dagmar_cache::advice::find(&*session.service, run);
        let mut lines = render::cached_command::lines(run, cache);
        lines.extend(render::cache_advice::lines(&advice));
        session.hint(&lines.join("\n"));
    }
    exit_like(ended)
}

/// Waits for the end of the run, and executes the command if the cache has no result for it.
fn serve(
    session: &Session,
    run: &RunId,
    foreground: &dyn ForegroundRun,
    caller: &CommandCaller,
) -> Result<Option<EndedCommand>, Failure> {
    let changes = foreground.changes();
    let interrupts = foreground.interrupts();
    let mut notices = foreground.notices();
    let mut stand_in = caller.stand_in();
    let mut executed = None;
    let mut is_interrupted = false;
    loop {
        select! {
            recv(changes) -> change => match change {
                Ok(RunChange::Ended { .. }) => return Ok(executed),
                Ok(_) => {}
                Err(_) => return Err(follow::engine_stopped(&*session.service, run).into()),
            },
            recv(stand_in) -> connection => {
                stand_in = never();
                if let Ok(connection) = connection {
                    let ended = connection.and_then(|connection| caller.run(&connection));
                    executed = Some(ended.map_err(cannot_run)?);
                }
            }
            // While the command runs, it gets the signals itself. This one came before or after.
            recv(interrupts) -> _ => {
                if is_interrupted {
                    return Err(Failure::Interrupted);
                }
                is_interrupted = true;
                stand_in = never();
                cancel(session, run)?;
            }
            recv(notices) -> notice => match notice {
                Ok(notice) if executed.is_none() => session.notices().info(notice),
                // Notices explain why a step waits or what it may see, which no longer matters.
                _ => notices = never(),
            },
        }
    }
}

fn cancel(session: &Session, run: &RunId) -> Result<(), Error> {
    let reason = Cancellation::by(dagmar_daemon::user::name(), "");
    match session.service.cancel(run, new_request_id()?, &reason) {
        Err(error) if error.code == Code::RunEnded => Ok(()),
        other => other,
    }
}

fn only_step(session: &Session, run: &RunId) -> Result<NodeRecord, Error> {
    for entry in session.service.run_log(run)?.entries {
        if let RunLogEntry::Node(node) = entry?
            && !node.attempts.is_empty()
        {
            return Ok(node);
        }
    }
    Err(Error::new(Code::Damaged, format!("{run} has no step")))
}

/// Prints the output of a cache hit. It is taken from the cached result, because the log of this run
/// would have gaps if the disk were full.
fn replay(session: &Session, step: &NodeRecord) -> Result<EndedCommand, Error> {
    let Some(trace) = step.metadata.trace else {
        return Err(Error::new(Code::Damaged, "the cached result has no trace")
            .with_help("add --force to run the command"));
    };
    let log = step_trace::download_log(&*session.service, trace)?;
    Ok(EndedCommand {
        status: ExitStatus::default(),
        output_error: log.and_then(|log| attached::replay(&log).err()),
    })
}

/// Makes this process end with the status that the command alone would have had.
fn exit_like(ended: EndedCommand) -> CommandResult {
    match ended.output_error {
        Some(error) if error.kind() != ErrorKind::BrokenPipe => {
            let message = format!("cannot write the output of the command: {error}");
            Err(Error::new(Code::Storage, message).into())
        }
        _ if !ended.status.success() => Err(Failure::Command(ended.status)),
        // The write that has failed for us would have killed the command.
        Some(_) => Err(Failure::Command(ExitStatus::from_raw(libc::SIGPIPE))),
        None => Ok(Exit::Success),
    }
}

#[allow(clippy::needless_pass_by_value, reason = "it is passed to `map_err`")]
fn cannot_run(error: io::Error) -> Error {
    Error::new(Code::Storage, format!("cannot run the command: {error}"))
        .with_help("dagmar doctor    checks this machine")
}
