//! `dagmar logs`: output of steps, raw for one step, otherwise line by line with the step's name.

use std::time::Duration;

use clap::Args;
use crossbeam_channel::{Receiver, select};
use dagmar_api::steps::for_each_step;
use dagmar_run_log::watch::{LogFragment, LogQuery};
use dagmar_standalone::signals;
use dagmar_types::error::Error;
use dagmar_types::graph::is_inside;

use crate::exit::Exit;
use crate::failure::{CommandResult, Failure};
use crate::follow::detach_hint;
use crate::render::live_writer::{LiveWriter, RedrawMode};
use crate::render::step_output::{OutputPrinter, OutputStyle, ReplayedOutput, replay_notice};
use crate::render::text::step_name;
use crate::session::{RunTarget, Session};
use crate::terminal;

/// Without `--follow`, all output exists already, so a longer pause needs an explanation.
const PAUSE_NOTICE_AFTER: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Args)]
pub struct LogsArguments {
    /// Run or step: RUN, RUN/STEP, RUN/MAP[INDEX] or RUN/STEP:ATTEMPT
    #[arg(add = crate::completion::runs())]
    pub(crate) run: String,
    /// Stream new output until the run or step finishes
    #[arg(short, long)]
    follow: bool,
    /// Prefix each line with a timestamp
    #[arg(short, long)]
    timestamps: bool,
    /// Print every update of a progress bar, as the step wrote it, instead of its final state
    #[arg(long)]
    raw: bool,
}

pub fn execute(session: &Session, arguments: &LogsArguments) -> CommandResult {
    let target = session.resolve(&arguments.run)?;
    let query = LogQuery {
        path: target.path.as_deref().map(Into::into),
        attempt: target.attempt,
        follow: arguments.follow,
        stop_at_step_end: true,
        ..LogQuery::default()
    };

    // Check the name first: a typo would otherwise show only when the run ends.
    if arguments.follow {
        check_may_exist(session, &target)?;
    }

    let interrupts = if arguments.follow {
        signals::listen()
    } else {
        crossbeam_channel::never()
    };

    let chunks = session.service.logs(&target.run, query)?;
    let style = OutputStyle {
        selected: target.path.clone(),
        has_timestamps: arguments.timestamps,
        is_terminal: terminal::is_stdout_terminal(),
        keeps_redraws: arguments.raw,
    };

    // A cache hit replays the output of an earlier step, and the printer says so. If the run log
    // cannot be read, still print the output, without those notices.
    let replayed = replayed_output(session, &target).unwrap_or_default();
    let mode = if arguments.follow {
        RedrawMode::of(session.out)
    } else {
        RedrawMode::Never
    };

    let mut printer = OutputPrinter::new(LiveWriter::new(terminal::data_stdout(), mode), style)
        .with_replayed(replayed.clone());
    let has_output = print_chunks(
        session,
        &target,
        &chunks,
        &interrupts,
        arguments.follow,
        &mut printer,
    )?;

    // No output can mean a silent step or a wrong name. Only the run log tells them apart.
    if !has_output {
        check_exists(session, &target)?;
    } else if arguments.follow {
        note_new_cache_hits(session, &target, &replayed);
    }
    Ok(Exit::Success)
}

/// Returns whether there was any output.
fn print_chunks(
    session: &Session,
    target: &RunTarget,
    chunks: &Receiver<Result<LogFragment, Error>>,
    interrupts: &Receiver<()>,
    is_following: bool,
    printer: &mut OutputPrinter<LiveWriter<terminal::Output>>,
) -> Result<bool, Failure> {
    let mut has_output = false;
    let mut expects_pauses = is_following;
    loop {
        select! {
            recv(chunks) -> chunk => match chunk {
                Ok(chunk) => {
                    printer.print(&chunk?, &mut |warning| session.hint(warning))?;
                    has_output = true;
                }
                Err(_disconnected) => break,
            },
            recv(interrupts) -> _ => {
                printer.finish()?;
                session.hint(&detach_hint(&target.run));
                return Err(Failure::Interrupted);
            }
            default(PAUSE_NOTICE_AFTER) => if !expects_pauses {
                expects_pauses = true;
                session.hint("waiting for more output; a worker may still be uploading it");
            },
        }
        // Flush whenever we have caught up, so that `--follow` shows each line without delay.
        if chunks.is_empty() {
            let lines = printer.live_lines().collect();
            printer.writer().draw(lines)?;
        }
    }

    printer.finish()?;
    Ok(has_output)
}

/// Names the cache hits that happened during `--follow`. The run log records a hit only after its
/// output was replayed, so the printer could not mark that output.
fn note_new_cache_hits(session: &Session, target: &RunTarget, known: &ReplayedOutput) {
    let recorded = replayed_output(session, target).unwrap_or_default();
    for ((path, _attempt), from) in recorded.iter().filter(|(key, _)| !known.contains_key(key)) {
        session.hint(&format!(
            "note: {}: {}",
            step_name(path),
            replay_notice(from)
        ));
    }
}

/// The cache hits among the selected steps.
fn replayed_output(session: &Session, target: &RunTarget) -> Result<ReplayedOutput, Error> {
    let run_log = session.service.run_log(&target.run)?;
    let mut replayed = ReplayedOutput::new();
    if !run_log.decode_graph()?.has_cached_tasks() {
        return Ok(replayed);
    }

    for_each_step(run_log.entries, |step| {
        if target
            .path
            .as_ref()
            .is_none_or(|path| is_inside(&step.path, path))
            && let Some(from) = step.metadata.cached_from()
        {
            replayed.insert((step.path.clone(), step.last_attempt()), from.to_owned());
        }
        Ok(())
    })?;
    Ok(replayed)
}

/// Fails if the run has no such step, and cannot get one later.
fn check_may_exist(session: &Session, target: &RunTarget) -> Result<(), Error> {
    let Some(path) = &target.path else {
        return Ok(());
    };
    let graph = session.service.run_log(&target.run)?.decode_graph()?;
    if graph.may_contain(path) {
        return Ok(());
    }
    // The graph has no such step. The run log has the last word, and provides the error.
    check_exists(session, target)
}

/// Fails if the run has no such step or attempt.
fn check_exists(session: &Session, target: &RunTarget) -> Result<(), Error> {
    let mut filter = target.filter();
    for entry in session.service.run_log(&target.run)?.entries {
        filter.apply(entry?, &mut |_| Ok::<(), Error>(()))?;
    }
    filter.check_found(&target.run)
}
