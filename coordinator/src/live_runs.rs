//! The runs of the coordinator in this process, read through its handle.

pub(crate) mod change_streams;
pub(crate) mod commands;
pub(crate) mod interrupted;
pub(crate) mod log_streams;
#[cfg(test)]
pub(crate) mod testing;
pub(crate) mod why;

pub use interrupted::InterruptedRuns;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use crossbeam_channel::{Receiver, bounded, never};
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::encode;
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::limits::{STAGE_CHUNK_BYTES, SUBMIT_INLINE_BYTES_MAX};
use dagmar_common::record::follow::{Progress, choose};
use dagmar_common::record::{Folder, RunLogEntry, RunRecord, RunSummary, words};
use dagmar_common::time::LogTime;
use dagmar_coordinator_core::State;
use dagmar_coordinator_core::ask::{RunView, RunningTrials};
use dagmar_coordinator_core::command::{Command, Payload, StagedPart};
use dagmar_coordinator_core::effect::{Refusal, Reply};

use crate::raft::handle::{Handle, Stopped};
use dagmar_api::{Entries, RunLog};
use dagmar_daemon::panics::isolated;
use dagmar_daemon::spawn_thread;
use dagmar_runs::logs::Logs;

/// The attempt limit for a command that a change of leader dropped, and for a submission whose
/// staged parts another client consumed.
pub(crate) const TRIES_MAX: u32 = 10;
/// The poll interval for a submission whose graph is still being verified.
const LATER: Duration = Duration::from_millis(5);
/// Run log entries buffered for a reader.
const ENTRIES_MAX: usize = 256;

/// The runs of the coordinator in this process.
#[derive(Clone)]
pub struct LiveRuns {
    pub(crate) handle: Handle,
    pub(crate) logs: Arc<dyn Logs>,
    /// Disconnects when the client of a stream has gone; see [`super::RunAccess::for_stream`].
    pub(crate) closed: Receiver<()>,
    /// The reason why the driver ended, once it has.
    broken: Arc<dyn Fn() -> Option<String> + Send + Sync>,
}

impl LiveRuns {
    pub fn new(
        handle: Handle,
        logs: Arc<dyn Logs>,
        broken: impl Fn() -> Option<String> + Send + Sync + 'static,
    ) -> Self {
        LiveRuns { handle, logs, closed: never(), broken: Arc::new(broken) }
    }

    pub(crate) fn stopped(&self, stopped: Stopped) -> Error {
        let error = Error::new(Code::Interrupted, stopped.to_string());
        match (self.broken)() {
            Some(why) => error.with_detail(why),
            None => error,
        }
    }

    pub(crate) fn look<T: Send + 'static>(
        &self,
        run: &RunId,
        look: impl FnOnce(&RunView<'_>) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let id = run.clone();
        let found = self.handle.read_with_running_trials(move |state, begun| {
            state.find_run(&id).map(|view| look(&view.with(begun)))
        });
        found.map_err(|stopped| self.stopped(stopped))?.ok_or_else(|| no_such_run(run))
    }

    /// Runs a read about workers, with the current log time.
    pub(crate) fn look_at_workers<T: Send + 'static>(
        &self,
        look: impl FnOnce(&State, LogTime) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let look =
            |state: &State, begun: &RunningTrials| look(state, state.log_time().max(begun.now));
        self.handle.read_with_running_trials(look).map_err(|stopped| self.stopped(stopped))
    }

    pub(crate) fn propose(&self, command: &Command) -> Result<Reply, Error> {
        match self.answer(command)? {
            Reply::Refused(refusal) => Err(refused(refusal)),
            reply => Ok(reply),
        }
    }

    /// Proposes commands that share an entry of the log.
    pub(crate) fn propose_together(&self, commands: &[Command]) -> Result<(), Error> {
        for _ in 0..TRIES_MAX {
            let replies = self.handle.propose_all(commands.to_vec());
            let replies = replies.map_err(|stopped| self.stopped(stopped))?;
            if replies.contains(&Reply::Dropped) {
                continue;
            }
            let refusal = replies.into_iter().find_map(|reply| match reply {
                Reply::Refused(refusal) => Some(refused(refusal)),
                _ => None,
            });
            return refusal.map_or(Ok(()), Err);
        }
        Err(deposed())
    }

    /// Proposes a command, and repeats the same request where a change of leader dropped it.
    pub(crate) fn answer(&self, command: &Command) -> Result<Reply, Error> {
        let mut tries = 0;
        while tries < TRIES_MAX {
            match self.handle.propose(command.clone()) {
                Ok(Reply::Dropped) => tries += 1,
                // The graph is still being verified; verification finishes by itself, so poll.
                Ok(Reply::Later) => std::thread::sleep(LATER),
                Ok(reply) => return Ok(reply),
                Err(stopped) => return Err(self.stopped(stopped)),
            }
        }
        Err(deposed())
    }

    /// Stages a part that is too large for the submission itself. None if a chunk was lost and
    /// everything must be staged again.
    pub(crate) fn payload(&self, part: StagedPart, bytes: &[u8]) -> Result<Option<Payload>, Error> {
        match stage(&self.handle, part, bytes).map_err(|stopped| self.stopped(stopped))? {
            Ok(payload) => Ok(Some(payload)),
            Err(Refusal::NotStaged) => Ok(None),
            Err(refusal) => Err(refused(refusal)),
        }
    }
}

/// Stages bytes that are too many for one command. `NotStaged`: a chunk was lost, and everything
/// must be staged again.
pub(crate) fn stage(
    handle: &Handle,
    part: StagedPart,
    bytes: &[u8],
) -> Result<Result<Payload, Refusal>, Stopped> {
    if bytes.len() <= SUBMIT_INLINE_BYTES_MAX / 2 {
        return Ok(Ok(Payload::Inline(bytes.to_vec())));
    }
    let digest = Digest::of(bytes);
    let total = bytes.len() as u64;
    let chunks = bytes.chunks(STAGE_CHUNK_BYTES).zip(0_u64..);
    let stage = |(chunk, place): (&[u8], u64)| Command::Stage {
        part,
        digest,
        offset: place * STAGE_CHUNK_BYTES as u64,
        total,
        bytes: chunk.to_vec(),
    };
    for reply in handle.propose_all(chunks.map(stage).collect())? {
        match reply {
            Reply::Dropped => return Ok(Err(Refusal::NotStaged)),
            Reply::Refused(refusal) => return Ok(Err(refusal)),
            Reply::Done | Reply::Later | Reply::Submitted { .. } => {}
        }
    }
    Ok(Ok(Payload::Staged(digest)))
}

/// The run log of one run in a copied state.
pub(crate) fn story_of(state: State, begun: RunningTrials, run: &RunId) -> Result<RunLog, Error> {
    folded_run_log(state, begun, run, None)
}

/// Like `story_of`, optionally folding identical frames in the producer: sending each frame to
/// another thread costs more than folding.
pub(crate) fn folded_run_log(
    state: State,
    begun: RunningTrials,
    run: &RunId,
    folder: Option<Folder>,
) -> Result<RunLog, Error> {
    let Some(view) = state.find_run(run) else { return Err(no_such_run(run)) };
    let (record, graph) = (view.with(&begun).record(), Bytes::from(encode(view.graph())));
    let entries = entries(state, begun, run.clone(), folder)?;
    Ok(RunLog { record, graph, entries })
}

/// Reads the entries of one run from a copied state, on a thread that ends with them or with their
/// reader.
fn entries(
    state: State,
    begun: RunningTrials,
    run: RunId,
    mut folder: Option<Folder>,
) -> Result<Entries, Error> {
    let (sender, receiver) = bounded::<Result<RunLogEntry, Error>>(ENTRIES_MAX);
    let failures = sender.clone();
    let send_all = move || {
        let view = state.find_run(&run).ok_or_else(|| no_such_run(&run))?;
        let send = |all: &mut Vec<_>| all.drain(..).all(|entry| sender.send(Ok(entry)).is_ok());
        let mut ready = Vec::new();
        for entry in view.with(&begun).node_records() {
            match &mut folder {
                Some(folder) => folder.push(entry, &mut ready),
                None => ready.push(entry),
            }
            if !send(&mut ready) {
                return Ok(());
            }
        }
        folder.unwrap_or_default().finish(&mut ready);
        send(&mut ready);
        Ok(())
    };
    let tell = move || {
        // Without the error, the reader would take a partial run log for complete, and archive it.
        if let Err(error) = isolated(send_all) {
            // The reader may have gone away.
            let _ = failures.send(Err(error));
        }
    };
    spawn_thread("story", tell)?;
    Ok(Box::new(receiver.into_iter()))
}

pub(crate) fn summary(view: &RunView<'_>) -> RunSummary {
    let record = light_record(view);
    // The same name as in the archive.
    let name = Some(record.context.pipeline()).filter(|name| !name.is_empty());
    RunSummary::of(&record, name.unwrap_or(&view.graph().name))
}

/// The summary of a run, with at most `most` steps of its root.
pub(crate) fn progress_of(view: &RunView<'_>, most: usize) -> Progress {
    let (steps, left_out) = match most {
        // A frequent query, so avoid visiting every step on the driver's thread.
        0 => (Vec::new(), view.root_len()),
        most => choose(view.root_steps(), most),
    };
    Progress { summary: summary(view), steps, left_out }
}

/// The record without its parameters, which listings do not need.
fn light_record(view: &RunView<'_>) -> RunRecord {
    let mut record = view.record();
    record.parameters_at_start.clear();
    record.parameters_at_end.clear();
    record
}

/// The error for a call interrupted by a change of leader. Clients retry it, and the new leader
/// determines whether it took effect.
pub(crate) fn deposed() -> Error {
    Error::new(Code::Unreachable, "another coordinator leads now").with_help("the same again")
}

pub(crate) fn no_such_run(run: &RunId) -> Error {
    Error::new(Code::NotFound, format!("there is no run {run} here")).with_help("dagmar ls")
}

pub(crate) fn refused(refusal: Refusal) -> Error {
    match refusal {
        Refusal::RunIdTaken { run } => {
            Error::new(Code::RunIdTaken, format!("the run id {run} is taken by another request"))
                .with_help("leave --run-id out, or choose another")
        }
        Refusal::NoSuchRun { run } => no_such_run(&run),
        Refusal::RunEnded { run, status } => {
            let status = words::run_status_label(status);
            Error::new(Code::RunEnded, format!("{run} has ended: {status}"))
                .with_help(format!("dagmar show {run}"))
        }
        Refusal::BadGraph { why } => {
            Error::new(Code::BadGraph, "the graph is not one that runs").with_detail(why)
        }
        Refusal::BadParameters { why } => {
            Error::new(Code::BadPipeline, "the parameters cannot be read").with_detail(why)
        }
        Refusal::BadSteps { why } => {
            Error::new(Code::Internal, "the steps of the earlier run cannot be read")
                .with_detail(why)
        }
        Refusal::StepNotRetryable { path, why } => {
            let message = format!("{path} cannot run again while its run goes on");
            Error::new(Code::StillRunning, message)
                .with_detail(why)
                .with_help("the same again when the run has ended")
        }
        Refusal::NotStaged | Refusal::StagingFull => {
            Error::new(Code::Busy, "too much is being submitted at once; submit again later")
        }
        Refusal::UnsupportedByReplicas => {
            Error::new(Code::Newer, "a coordinator of this cluster has an older version")
                .with_detail("it does not know this request")
                .with_help("the same again when all coordinators have the new version")
        }
        Refusal::RequestReused => {
            Error::new(Code::RequestReused, "this request id was used before, for something else")
        }
    }
}
