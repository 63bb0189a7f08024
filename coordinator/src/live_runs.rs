//! The runs of the coordinator in this process, read through its handle.

pub(crate) mod change_streams;
pub(crate) mod commands;
pub(crate) mod explain;
pub(crate) mod interrupted;
pub(crate) mod log_streams;
#[cfg(test)]
pub(crate) mod testing;

use std::sync::Arc;

use bytes::Bytes;
use crossbeam_channel::{Receiver, bounded, never};
use dagmar_api::{RunLog, RunLogEntries};
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::encode;
use dagmar_common::ids::{Digest, RunId, RunNo};
use dagmar_common::limits::{STAGE_CHUNK_BYTES, SUBMIT_INLINE_BYTES_MAX};
use dagmar_common::namespace::Namespace;
use dagmar_common::record::watch::{RunProgress, select_steps};
use dagmar_common::record::{RunLogEntry, RunRecord, RunSummary, display};
use dagmar_common::step_path::format_step_path;
use dagmar_common::time::LogTime;
use dagmar_coordinator_core::State;
use dagmar_coordinator_core::command::{Command, Payload, StagedPart};
use dagmar_coordinator_core::effect::{Refusal, Reply};
use dagmar_coordinator_core::exceeded::{LimitExceeded, NamespaceLimit};
use dagmar_coordinator_core::query::{RunView, RunningTrials};
use dagmar_daemon::panics::isolated;
use dagmar_daemon::spawn_thread;
use dagmar_runs::logs::LogReader;
pub use interrupted::InterruptedRuns;

use crate::grpc::memory;
use crate::raft::handle::{
    DriverHandle, DriverStopped, HoldGuard, NamespaceHandle, PROPOSAL_ATTEMPTS_MAX, Subscription,
    WatchFilter,
};

/// Run log entries buffered for a reader.
const ENTRIES_MAX: usize = 256;
/// A typical node in an encoded graph, with its name and its edges.
const ENCODED_NODE_BYTES: u64 = 24;

/// The runs of one namespace of the coordinator in this process.
#[derive(Clone)]
pub struct LiveRuns {
    pub(crate) handle: DriverHandle,
    pub(crate) namespace: Namespace,
    pub(crate) logs: Arc<dyn LogReader>,
    /// Disconnects when the client of a stream has gone; see [`dagmar_api::RunAccess::for_stream`].
    pub(crate) closed: Receiver<()>,
    /// The reason why the driver ended, once it has.
    failure: Arc<dyn Fn() -> Option<String> + Send + Sync>,
}

impl LiveRuns {
    pub fn new(
        handle: DriverHandle,
        logs: Arc<dyn LogReader>,
        failure: impl Fn() -> Option<String> + Send + Sync + 'static,
    ) -> Self {
        LiveRuns {
            handle,
            namespace: Namespace::DEFAULT,
            logs,
            closed: never(),
            failure: Arc::new(failure),
        }
    }

    pub(crate) fn within(&self, namespace: &Namespace) -> LiveRuns {
        LiveRuns {
            namespace: namespace.clone(),
            ..self.clone()
        }
    }

    pub(crate) fn scoped(&self) -> NamespaceHandle {
        self.handle.within(&self.namespace)
    }

    /// See [`DriverHandle::monotonic`].
    pub(crate) fn monotonic(&self) -> LiveRuns {
        LiveRuns {
            handle: self.handle.monotonic(),
            ..self.clone()
        }
    }

    pub(crate) fn stopped_error(&self, stopped: DriverStopped) -> Error {
        let error = Error::from(stopped);
        match (self.failure)() {
            Some(reason) => error.with_detail(reason),
            None => error,
        }
    }

    pub(crate) fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&State) -> T + Send + 'static,
    ) -> Result<T, Error> {
        self.handle
            .read(read)
            .map_err(|stopped| self.stopped_error(stopped))
    }

    pub(crate) fn copy_of_run(&self, run: &RunId) -> Result<(State, RunningTrials), Error> {
        self.scoped()
            .copy_of_runs(vec![run.clone()])
            .map_err(|stopped| self.stopped_error(stopped))
    }

    pub(crate) fn subscribe(&self, run: RunNo) -> Result<Subscription, Error> {
        self.handle
            .watch(WatchFilter::Run(run))
            .map_err(|stopped| self.stopped_error(stopped))
    }

    pub(crate) fn read_run<T: Send + 'static>(
        &self,
        run: &RunId,
        read: impl FnOnce(&RunView<'_>) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let namespace = self.namespace.clone();
        let id = run.clone();
        let result = self
            .handle
            .read_with_running_trials(move |state, running_trials| {
                state
                    .within(&namespace)
                    .find_run(&id)
                    .map(|view| read(&view.with_running(running_trials)))
            });
        result
            .map_err(|stopped| self.stopped_error(stopped))?
            .ok_or_else(|| no_such_run(run))
    }

    /// Runs a read about workers, with the current log time.
    pub(crate) fn read_workers<T: Send + 'static>(
        &self,
        read: impl FnOnce(&State, LogTime) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let read = |state: &State, running_trials: &RunningTrials| {
            read(state, state.log_time().max(running_trials.now))
        };
        self.handle
            .read_with_running_trials(read)
            .map_err(|stopped| self.stopped_error(stopped))
    }

    pub(crate) fn propose(&self, command: &Command) -> Result<(), Error> {
        check_reply(self.propose_with_retries(command)?)
    }

    /// Proposes a command that has no request id. If a change of leader loses the reply, a second
    /// attempt could apply it twice, or be refused because of the first.
    pub(crate) fn propose_once(&self, command: Command) -> Result<Reply, Error> {
        self.handle
            .propose(command)
            .map_err(|stopped| self.stopped_error(stopped))
    }

    /// Proposes commands that share an entry of the log.
    pub(crate) fn propose_batch(&self, commands: &[Command]) -> Result<(), Error> {
        for _ in 0..PROPOSAL_ATTEMPTS_MAX {
            let replies = self.handle.propose_all(commands.to_vec());
            let replies = replies.map_err(|stopped| self.stopped_error(stopped))?;
            if !replies.contains(&Reply::Dropped) {
                return replies.into_iter().try_for_each(check_reply);
            }
        }
        Err(leader_changed_error())
    }

    pub(crate) fn propose_with_retries(&self, command: &Command) -> Result<Reply, Error> {
        self.handle
            .propose_with_retries(command)
            .map_err(|stopped| self.stopped_error(stopped))
    }

    /// Stages a part that is too large for the submission itself. None if a chunk was lost and
    /// everything must be staged again.
    pub(crate) fn stage_payload(
        &self,
        part: StagedPart,
        bytes: &[u8],
    ) -> Result<Option<Payload>, Error> {
        match stage(&self.scoped(), part, bytes).map_err(|stopped| self.stopped_error(stopped))? {
            Ok(payload) => Ok(Some(payload)),
            Err(Refusal::NotStaged) => Ok(None),
            Err(refusal) => Err(refusal_error(refusal)),
        }
    }
}

/// Stages bytes that are too many for one command. `NotStaged`: a chunk was lost, and everything
/// must be staged again.
pub(crate) fn stage(
    handle: &NamespaceHandle,
    part: StagedPart,
    bytes: &[u8],
) -> Result<Result<Payload, Refusal>, DriverStopped> {
    if bytes.len() <= SUBMIT_INLINE_BYTES_MAX / 2 {
        return Ok(Ok(Payload::Inline(bytes.to_vec())));
    }
    let digest = Digest::of(bytes);
    let total = bytes.len() as u64;
    let chunks = bytes.chunks(STAGE_CHUNK_BYTES).zip(0_u64..);
    let stage = |(chunk, index): (&[u8], u64)| Command::Stage {
        namespace: handle.namespace().clone(),
        part,
        digest,
        offset: index * STAGE_CHUNK_BYTES as u64,
        total,
        bytes: chunk.to_vec(),
    };

    for reply in handle.cluster().propose_all(chunks.map(stage).collect())? {
        match reply {
            Reply::Dropped => return Ok(Err(Refusal::NotStaged)),
            Reply::Refused(refusal) => return Ok(Err(refusal)),
            Reply::Done | Reply::RetryLater | Reply::Submitted { .. } | Reply::Created(_) => {}
        }
    }
    Ok(Ok(Payload::Staged(digest)))
}

/// The run in a state that was copied for it.
pub(crate) fn copied_run<'a>(copy: &'a State, run: &RunId) -> Result<RunView<'a>, Error> {
    copy.runs().next().ok_or_else(|| no_such_run(run))
}

/// The run log of one run in a copied state. With a hold, the run counts against its namespace for
/// as long as a slow reader keeps the copy in memory.
pub(crate) fn run_log_of(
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
    memory::before_loading(nodes * ENCODED_NODE_BYTES)?;

    let (record, graph) = record_and_graph(&view.with_running(&running_trials));
    let parameters = record
        .initial_parameters
        .iter()
        .chain(&record.final_parameters);
    let parameter_bytes: usize = parameters.map(|(_, value)| value.raw_json().len()).sum();
    memory::after_loading((graph.len() + parameter_bytes) as u64)?;

    let entries = stream_entries(state, running_trials, run.clone(), hold)?;
    Ok(RunLog {
        record,
        graph,
        entries,
    })
}

pub(crate) fn record_and_graph(view: &RunView<'_>) -> (RunRecord, Bytes) {
    let graph = Bytes::from(encode(view.graph()));
    // The state does not hash a graph again when a step has extended it.
    (
        RunRecord {
            graph: Digest::of(&graph),
            ..view.record()
        },
        graph,
    )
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

pub(crate) fn summary(view: &RunView<'_>) -> RunSummary {
    let record = record_without_parameters(view);
    // The same name as in the archive.
    let name = Some(record.context.pipeline()).filter(|name| !name.is_empty());
    RunSummary::of(&record, name.unwrap_or(&view.graph().name))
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
        summary: summary(view),
        steps,
        omitted_step_count,
        nested_maps,
    }
}

/// The record without its parameters, which listings do not need.
fn record_without_parameters(view: &RunView<'_>) -> RunRecord {
    let mut record = view.record();
    record.initial_parameters.clear();
    record.final_parameters.clear();
    record
}

/// Proposes a command, and returns when it is durable and applied.
pub(crate) fn propose_durably(driver: &DriverHandle, command: &Command) -> Result<(), Error> {
    check_reply(driver.propose_with_retries(command)?)
}

/// Fails if the command was dropped or refused.
pub(crate) fn check_reply(reply: Reply) -> Result<(), Error> {
    match reply {
        Reply::Dropped => Err(leader_changed_error()),
        Reply::Refused(refusal) => Err(refusal_error(refusal)),
        Reply::Done | Reply::RetryLater | Reply::Submitted { .. } | Reply::Created(_) => Ok(()),
    }
}

/// The error for a call interrupted by a change of leader. Clients retry it, and the new leader
/// determines whether it took effect.
pub(crate) fn leader_changed_error() -> Error {
    Error::new(
        Code::Unreachable,
        "another coordinator has become the leader",
    )
    .with_help("try again")
}

pub(crate) fn no_such_run(run: &RunId) -> Error {
    Error::new(Code::NotFound, format!("run {run} not found")).with_help("dagmar ls")
}

pub(crate) fn refusal_error(refusal: Refusal) -> Error {
    match refusal {
        Refusal::RunIdTaken { run } => {
            Error::new(Code::RunIdTaken, format!("run id {run} is already in use"))
                .with_help("choose another --run-id, or omit it")
        }
        Refusal::NoSuchRun { run } => no_such_run(&run),
        Refusal::RunEnded { run, status } => {
            let status = display::run_status_label(status);
            Error::new(Code::RunEnded, format!("{run} has ended: {status}"))
                .with_help(format!("dagmar show {run}"))
        }
        Refusal::InvalidGraph { reason } => {
            Error::new(Code::BadGraph, "the graph is invalid").with_detail(reason)
        }
        Refusal::InvalidParameters { reason } => {
            Error::new(Code::BadPipeline, "the parameters are invalid").with_detail(reason)
        }
        Refusal::InvalidSteps { reason } => {
            Error::new(Code::Internal, "cannot read the steps of the earlier run")
                .with_detail(reason)
        }
        Refusal::StepNotRetryable { path, reason } => {
            let path = format_step_path(&path);
            let message = format!("cannot retry {path} while the run is in progress");
            Error::new(Code::StillRunning, message)
                .with_detail(reason)
                .with_help("try again when the run has ended")
        }
        Refusal::NotAwaitingApproval => {
            Error::new(Code::NotFound, "the step is no longer waiting for approval")
        }
        Refusal::Member(refusal) => crate::auth::members::refusal_error(refusal),
        Refusal::NoSuchPool { name } => dagmar_common::pool::not_found(&name),
        Refusal::Limit(exceeded) => limit_error(&exceeded),
        Refusal::NotStaged | Refusal::StaleHistory => Error::new(
            Code::Busy,
            "too many concurrent submissions; try again later",
        ),
        Refusal::Namespace { namespace, reason } => {
            crate::grpc::namespaces::refusal_error(&namespace, reason)
        }
        Refusal::UnsupportedByReplicas => Error::new(
            Code::Newer,
            "a coordinator in this cluster runs an older version",
        )
        .with_detail("that version does not support this request")
        .with_help("upgrade all coordinators, then try again"),
        Refusal::Pipeline(refusal) => crate::pipelines::refusal_error(refusal),
        Refusal::RequestReused => Error::new(
            Code::RequestReused,
            "this request id was already used for a different request",
        ),
    }
}

fn limit_error(exceeded: &LimitExceeded) -> Error {
    const RAISE_LIMIT: &str = "an operator can raise `--state-limit` on the coordinators";
    const WAIT: &str = "wait until runs have ended, or cancel some";

    let full = Error::new(Code::NamespaceFull, exceeded.to_string());
    match exceeded.limit {
        NamespaceLimit::Size { .. } => Error {
            code: Code::BadPipeline,
            ..full
        }
        .with_help("replace similar steps by a map, or split the run")
        .with_help(RAISE_LIMIT),
        NamespaceLimit::State { .. } => full.with_help(WAIT).with_help(RAISE_LIMIT),
        NamespaceLimit::QueuedRuns(_) => full.with_help(WAIT),
        NamespaceLimit::DueRuns(_) => full.with_help(
            "dagmar pipeline ls    resume or remove the pipelines whose runs cannot start",
        ),
        NamespaceLimit::Requirements(_) => full.with_help(
            "use fewer combinations of resources, labels, priority, pool, mutex and time_limit",
        ),
    }
}
