//! The runs of the coordinator in this process, read through its handle.
//!
//! A live run is in the replicated state, from its submission until it is archived. Short reads run
//! on the driver's thread. Long ones, such as a whole run log, work on a copy.
//!
//! A large payload is staged in the log in chunks, ahead of the command that refers to it by its
//! hash.

pub(crate) mod change_streams;
pub(crate) mod commands;
pub(crate) mod interrupted;
mod lists;
pub(crate) mod log_streams;
mod pools;
#[cfg(test)]
pub(crate) mod testing;
pub mod wait_messages;
pub mod worker_list;

use std::sync::Arc;

use crossbeam_channel::{Receiver, bounded, never};
use dagmar_api::{RunLog, RunLogEntries};
use dagmar_daemon::budgets::allowance;
use dagmar_daemon::panics::isolated;
use dagmar_daemon::spawn_thread;
use dagmar_history::cluster::run_records::record_and_graph;
use dagmar_history::logs::LogReader;
use dagmar_interpreter::query::RunningTrials;
use dagmar_raft_io::handle::{
    DriverHandle, DriverStopped, HoldGuard, NamespaceHandle, PROPOSAL_ATTEMPTS_MAX,
};
use dagmar_raft_io::refusals::{check_reply, leader_changed_error, no_such_run, refusal_error};
use dagmar_run_log::RunLogEntry;
use dagmar_run_log::watch::{RunProgress, select_steps};
use dagmar_scheduler::query::RunView;
use dagmar_state_machine::State;
use dagmar_state_machine::command::Command;
use dagmar_state_types::payload::{Payload, StagedChunk, StagedPart};
use dagmar_state_types::reply::{Refusal, Reply};
use dagmar_types::error::Error;
use dagmar_types::footprint;
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::limits::{STAGE_CHUNK_BYTES, SUBMIT_INLINE_BYTES_MAX};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::LogTime;
pub use interrupted::InterruptedRuns;
use parking_lot::Mutex;

/// Run log entries buffered for a reader.
const ENTRIES_MAX: usize = 256;
/// A typical node in an encoded graph, with its name and its edges.
const ENCODED_NODE_BYTES: u64 = 24;

/// The runs of one namespace of the coordinator in this process.
#[derive(Clone)]
pub struct LiveRuns {
    pub handle: DriverHandle,
    pub namespace: Namespace,
    pub logs: Arc<dyn LogReader>,
    /// Disconnects when the client of a stream has gone; see [`dagmar_api::RunAccess::for_stream`].
    pub closed: Receiver<()>,
    /// The result of the monitor's last probe of the shared store, which all namespaces share.
    pub store_probe: Arc<Mutex<Result<(), Error>>>,
}

impl LiveRuns {
    pub fn new(handle: DriverHandle, logs: Arc<dyn LogReader>) -> Self {
        LiveRuns {
            handle,
            namespace: Namespace::DEFAULT,
            logs,
            closed: never(),
            store_probe: Arc::new(Mutex::new(Ok(()))),
        }
    }

    pub fn within(&self, namespace: &Namespace) -> LiveRuns {
        LiveRuns {
            namespace: namespace.clone(),
            ..self.clone()
        }
    }

    pub fn scoped(&self) -> NamespaceHandle {
        self.handle.within(&self.namespace)
    }

    /// See [`DriverHandle::monotonic`].
    pub fn monotonic(&self) -> LiveRuns {
        LiveRuns {
            handle: self.handle.monotonic(),
            ..self.clone()
        }
    }

    pub fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&State) -> T + Send + 'static,
    ) -> Result<T, Error> {
        Ok(self.handle.read(read)?)
    }

    pub(crate) fn read_run<T: Send + 'static>(
        &self,
        run: &RunId,
        read: impl FnOnce(&RunView<'_>) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let namespace = self.namespace.clone();
        let id = run.clone();
        let result = self.handle.read_with_leader(move |state, leader| {
            state
                .within(&namespace)
                .find_run(&id)
                .map(|view| read(&leader.complete(view)))
        });
        result?.ok_or_else(|| no_such_run(run))
    }

    pub(crate) fn copy_of_run(&self, run: &RunId) -> Result<(State, RunningTrials), DriverStopped> {
        self.handle.copy_of_run(&self.namespace, run)
    }

    /// Like [`read`](Self::read), but also passes the current log time.
    pub fn read_with_time<T: Send + 'static>(
        &self,
        read: impl FnOnce(&State, LogTime) -> T + Send + 'static,
    ) -> Result<T, Error> {
        Ok(self
            .handle
            .read_with_leader(|state, leader| read(state, state.log_time().max(leader.now)))?)
    }

    /// Proposes commands that share an entry of the log.
    pub fn propose_batch(&self, commands: &[Command]) -> Result<(), Error> {
        for _ in 0..PROPOSAL_ATTEMPTS_MAX {
            let replies = self.handle.propose_all(commands.to_vec())?;
            if !replies.contains(&Reply::Dropped) {
                for reply in replies {
                    check_reply(reply)?;
                }
                return Ok(());
            }
        }
        Err(leader_changed_error())
    }

    /// Stages a part that is too large for the submission itself. None if a chunk was lost and
    /// everything must be staged again.
    pub(crate) fn stage_payload(
        &self,
        part: StagedPart,
        bytes: &[u8],
    ) -> Result<Option<Payload>, Error> {
        match stage(&self.scoped(), part, bytes)? {
            StageOutcome::Ready(payload) => Ok(Some(payload)),
            StageOutcome::ChunkLost => Ok(None),
            StageOutcome::Refused(refusal) => Err(refusal_error(refusal)),
        }
    }
}

pub(crate) enum StageOutcome {
    Ready(Payload),
    /// A chunk was lost, and everything must be staged again.
    ChunkLost,
    Refused(Refusal),
}

/// Turns bytes into a payload, and stages them in chunks if they are too many for one command.
pub(crate) fn stage(
    handle: &NamespaceHandle,
    part: StagedPart,
    bytes: &[u8],
) -> Result<StageOutcome, DriverStopped> {
    // Half of the limit, because a submission carries both a graph and parameters.
    if bytes.len() <= SUBMIT_INLINE_BYTES_MAX / 2 {
        return Ok(StageOutcome::Ready(Payload::Inline(bytes.to_vec())));
    }
    let digest = Digest::of(bytes);
    let total = bytes.len() as u64;
    let chunks = bytes.chunks(STAGE_CHUNK_BYTES).zip(0_u64..);
    let commands = chunks.map(|(chunk, index)| Command::Stage {
        namespace: handle.namespace().clone(),
        chunk: StagedChunk {
            part,
            digest,
            offset: index * STAGE_CHUNK_BYTES as u64,
            total,
            bytes: chunk.to_vec(),
        },
    });

    for reply in handle.cluster().propose_all(commands.collect())? {
        match reply {
            Reply::Dropped | Reply::Refused(Refusal::NotStaged) => {
                return Ok(StageOutcome::ChunkLost);
            }
            Reply::Refused(refusal) => return Ok(StageOutcome::Refused(refusal)),
            Reply::Done | Reply::RetryLater | Reply::Submitted { .. } | Reply::Created(_) => {}
        }
    }
    Ok(StageOutcome::Ready(Payload::Staged(digest)))
}

/// The only run in a state from [`LiveRuns::copy_of_run`]. `run` is used only for the error.
pub(crate) fn copied_run<'a>(copy: &'a State, run: &RunId) -> Result<RunView<'a>, Error> {
    copy.runs().next().ok_or_else(|| no_such_run(run))
}

/// The run log of one run in a copied state.
///
/// A slow reader keeps the copy in memory. `hold` keeps the original run in the replicated state for
/// just as long, so that this memory counts against the limits of its namespace.
pub fn run_log_of(
    state: State,
    running_trials: RunningTrials,
    run: &RunId,
    hold: Option<HoldGuard>,
) -> Result<RunLog, Error> {
    let view = copied_run(&state, run)?;
    let nodes: u64 = view
        .graph()
        .sections
        .iter()
        .map(|section| u64::from(section.len()))
        .sum();
    allowance::before_loading(nodes * ENCODED_NODE_BYTES)?;

    let (record, graph) = record_and_graph(&view.with_running(&running_trials));
    let parameters = record
        .initial_parameters
        .iter()
        .chain(&record.final_parameters);
    let parameter_bytes: usize = parameters.map(|(_, value)| value.raw_json().len()).sum();
    allowance::after_loading(footprint::of_message(&graph) + parameter_bytes as u64)?;

    let entries = stream_entries(state, running_trials, run.clone(), hold)?;
    Ok(RunLog {
        record,
        graph,
        entries,
    })
}

/// Reads the entries of one run from a copied state, on a thread that ends with them or with their
/// reader.
fn stream_entries(
    state: State,
    running_trials: RunningTrials,
    run: RunId,
    hold: Option<HoldGuard>,
) -> Result<RunLogEntries, Error> {
    let (sender, receiver) = bounded::<Result<RunLogEntry, Error>>(ENTRIES_MAX);
    let failures = sender.clone();
    let send_all = move || {
        let _hold = hold;
        let view = copied_run(&state, &run)?;
        for entry in view.with_running(&running_trials).node_records() {
            if sender.send(Ok(entry)).is_err() {
                break;
            }
        }
        Ok(())
    };

    let produce = move || {
        // Without the error, the reader would take a partial run log for complete, and archive it.
        if let Err(error) = isolated(send_all) {
            // The reader may have gone away.
            let _ = failures.send(Err(error));
        }
    };
    spawn_thread("run-log", produce)?;
    Ok(Box::new(receiver.into_iter()))
}

/// The nested maps that the progress of a run includes.
const NESTED_MAPS_MAX: usize = 5;

/// The summary of a run, with at most `max_steps` steps of its root.
pub(crate) fn progress_of(view: &RunView<'_>, max_steps: usize) -> RunProgress {
    let (steps, omitted_step_count) = match max_steps {
        // A frequent query, so avoid visiting every step on the driver's thread.
        0 => (Vec::new(), view.root_len()),
        max_steps => select_steps(view.root_steps(), max_steps),
    };

    let nested_maps = match max_steps.min(NESTED_MAPS_MAX) {
        0 => Vec::new(),
        limit => view.nested_maps().take(limit).collect(),
    };
    RunProgress {
        summary: view.summary(),
        steps,
        omitted_step_count,
        nested_maps,
    }
}
