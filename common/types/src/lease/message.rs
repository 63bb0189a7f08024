//! The messages between a worker and its leader, the same over a channel and over gRPC.
//!
//! Messages name a lease by its fence. A worker opens a stream with `Hello`, which lists the leases
//! that it still holds. A trial then normally takes four messages: `Start`, `Started`, `Outcomes`,
//! `Recorded`.

use std::sync::Arc;

use bincode::{Decode, Encode};

use super::Outcome;
use super::ranks::{BarrierNotice, TrialRank};
use super::step_requests::{AddedWork, ProgressAnswer, ProgressQuery, StepRequests};
use crate::graph::{Function, ParameterKinds, Task, TaskCommand};
use crate::ids::{Digest, Fence, Incarnation, LogIndex, NodeNo, RunId, RunNo, Session, WorkerId};
use crate::limits::WORKER_REASON_BYTES_MAX;
use crate::member::MemberName;
use crate::namespace::{Namespace, NamespaceSet};
use crate::scope::Scope;
use crate::step_path::format_step_path;
use crate::time::{Span, WallTime};
use crate::usage::Enforcement;
use crate::value::Value;

/// A message with its sequence number in its direction, from 1. A hello has number 0.
#[derive(Clone, Debug)]
pub struct Sequenced<M> {
    pub sequence: u64,
    pub message: M,
}

/// A message from a worker to its leader.
#[derive(Clone, Debug)]
pub enum FromWorker {
    /// Opens every stream, and is sent at no other time.
    Hello(Box<Hello>),
    Heartbeat(Heartbeat),
    /// Processes that started; never written to the log.
    Started(Vec<StartedTrial>),
    /// Ended trials. The worker keeps each until it receives `Recorded` or `Rejected`.
    Outcomes(Vec<Outcome>),
    /// Leases that the worker returns without an outcome; resent until acknowledged.
    Returned(Vec<ReturnedLease>),
    /// Asks whether the resident processes of a function are still needed, because the worker holds
    /// no lease for it. Repeated until the worker gets such a lease, or a `Release`.
    Idle(ResidentFunction),
    /// Work that a running step adds to its run. Resent on each new stream until it is accepted.
    Requests(StepRequests),
    /// Replaces the attempt's earlier query. Resent on each new stream until it is answered.
    QueryProgress(ProgressQuery),
    /// A rank waits for the others. Repeated on each new stream until `PassBarrier` answers it.
    AtBarrier(BarrierNotice),
}

/// A message from a leader to a worker.
#[derive(Clone, Debug)]
pub enum ToWorker {
    HelloResponse(HelloResponse),
    HeartbeatAck {
        /// The sequence number of the acknowledged heartbeat.
        number: u64,
    },
    Start(Vec<StartTrial>),
    /// Outcomes that are now in the log, and returned leases that were taken back.
    Recorded(Vec<Fence>),
    /// Outcomes that will never be recorded, because a newer fence or another outcome counts.
    Rejected(Vec<Fence>),
    /// Stop running trials (TERM, grace period, KILL) and report them as cancelled; return leases
    /// that have not started.
    Cancel(Vec<Fence>),
    /// Kill the processes and report nothing: the leases no longer belong to this worker.
    Kill(Vec<Fence>),
    /// Return the leases that have not started.
    Recall(Vec<Fence>),
    /// The leader knows a newer incarnation of this worker: finish running trials, then join with a
    /// new id.
    Stale,
    /// The answer to `Idle` if there is no more work: end the function's resident processes.
    Release(ResidentFunction),
    /// The answer to `QueryProgress`.
    Progress(Box<ProgressAnswer>),
    PassBarrier(BarrierNotice),
}

impl FromWorker {
    /// The name of the message, for traces.
    pub fn name(&self) -> &'static str {
        match self {
            FromWorker::Hello(_) => "hello",
            FromWorker::Heartbeat(_) => "heartbeat",
            FromWorker::Started(_) => "begun",
            FromWorker::Outcomes(_) => "outcomes",
            FromWorker::Returned(_) => "returned",
            FromWorker::Idle(_) => "idle",
            FromWorker::Requests(_) => "requests",
            FromWorker::QueryProgress(_) => "query progress",
            FromWorker::AtBarrier(_) => "at barrier",
        }
    }

    /// An estimate of the memory that the message's lists and texts occupy.
    pub fn bytes(&self) -> usize {
        match self {
            FromWorker::Hello(hello) => hello.description_bytes() + size_of_val(&*hello.held),
            FromWorker::Heartbeat(_) => 0,
            FromWorker::Started(started) => size_of_val(&**started),
            FromWorker::Outcomes(outcomes) => outcomes.iter().map(Outcome::bytes).sum(),
            FromWorker::Returned(returned) => returned.iter().map(ReturnedLease::bytes).sum(),
            FromWorker::Idle(function) => function.path.as_deref().map_or(0, str::len),
            FromWorker::Requests(requests) => requests.bytes(),
            FromWorker::QueryProgress(query) => size_of_val(query),
            FromWorker::AtBarrier(notice) => size_of_val(notice),
        }
    }
}

impl ToWorker {
    /// The name of the message, for traces.
    pub fn name(&self) -> &'static str {
        match self {
            ToWorker::HelloResponse(_) => "hello answer",
            ToWorker::HeartbeatAck { .. } => "heartbeat acknowledged",
            ToWorker::Start(_) => "start",
            ToWorker::Recorded(_) => "recorded",
            ToWorker::Rejected(_) => "refused",
            ToWorker::Cancel(_) => "cancel",
            ToWorker::Kill(_) => "kill",
            ToWorker::Recall(_) => "recall",
            ToWorker::Stale => "stale",
            ToWorker::Release(_) => "release",
            ToWorker::Progress(_) => "progress",
            ToWorker::PassBarrier(_) => "pass barrier",
        }
    }
}

/// The protocol version, which a worker sends in its hello.
pub const PROTOCOL_VERSION: u32 = 7;

/// A worker's identity, its resources, and every fence for which it still awaits a response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hello {
    pub worker: WorkerId,
    pub incarnation: Incarnation,
    /// The worker's display name; it need not be unique.
    pub name: String,
    pub cpu_millis: u32,
    /// Sorted by key.
    pub labels: Vec<(String, String)>,
    /// The version of the worker's binary, for display.
    pub binary_version: String,
    /// The version of the lease messages that it speaks.
    pub protocol_version: u32,
    /// Resources besides CPUs, as `memory` in bytes; sorted by name.
    pub resources: Vec<(String, u64)>,
    /// The worker's own `--lost-after`; None uses the coordinator's setting.
    pub lost_after: Option<Span>,
    /// Why the worker takes no leases at the moment; None if it is healthy.
    pub unhealthy_reason: Option<String>,
    pub enforcement: Enforcement,
    /// The namespaces whose steps the worker runs.
    pub namespaces: NamespaceSet,
    pub held: Vec<HeldFence>,
    /// The certificate of the stream, or None for the local token. It is not part of the message:
    /// the coordinator that has authenticated the stream fills it in.
    pub certificate: Option<MemberName>,
}

impl Hello {
    /// An estimate of what the replicated state keeps of this hello.
    pub fn description_bytes(&self) -> usize {
        const ENTRY_BYTES: usize = 64;

        let mut bytes = self.name.len() + self.binary_version.len();
        for (key, value) in &self.labels {
            bytes += ENTRY_BYTES + key.len() + value.len();
        }
        for (name, _) in &self.resources {
            bytes += ENTRY_BYTES + name.len();
        }

        if let NamespaceSet::Only(names) = &self.namespaces {
            bytes += ENTRY_BYTES * names.len();
        }
        bytes
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct HeldFence {
    pub fence: Fence,
    pub state: LeaseState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum LeaseState {
    Queued,
    Running,
    /// Ended; the outcome is ready to be sent.
    Finished,
    /// Known to the worker, but neither queued, running nor finished: the process is gone.
    Gone,
}

#[derive(Clone, Debug)]
pub struct HelloResponse {
    pub session: Session,
    /// One verdict for each fence of the hello that needs one.
    pub verdicts: Vec<(Fence, LeaseVerdict)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseVerdict {
    Keep,
    /// The lease was given to another worker: kill the process and report nothing.
    Kill,
    /// The run was cancelled: stop the trial and report it as cancelled.
    Cancel,
    /// Send the outcome.
    Report,
}

/// The worker's view of the stream, which the leader closes if its own view differs. Sent every
/// 5 s, and never written to the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Heartbeat {
    /// The sequence numbers of the last messages received and sent on this stream.
    pub received: u64,
    pub sent: u64,
    /// The XOR of [`Fence::hash`] over the trials that the messages up to `sent` have reported as
    /// started, but not as ended.
    pub started_checksum: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StartedTrial {
    pub fence: Fence,
    pub started_at: WallTime,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ReturnedLease {
    pub fence: Fence,
    /// The process may have started, and may have done part of its work.
    pub started: bool,
    /// Why the worker could not stage the trial, which therefore has not started.
    pub staging_failure: Option<Arc<str>>,
}

impl ReturnedLease {
    pub fn new(fence: Fence, started: bool) -> Self {
        ReturnedLease {
            fence,
            started,
            staging_failure: None,
        }
    }

    pub fn not_staged(fence: Fence, reason: &str) -> Self {
        ReturnedLease {
            fence,
            started: false,
            staging_failure: Some(truncate_reason(reason).into()),
        }
    }

    /// An upper bound of the size in the log.
    pub fn bytes(&self) -> usize {
        const FIXED: usize = 16;
        FIXED + self.staging_failure.as_deref().map_or(0, str::len)
    }
}

/// Truncates a worker's reason to the length that the log allows.
pub fn truncate_reason(reason: &str) -> &str {
    let end = (0..=WORKER_REASON_BYTES_MAX)
        .rev()
        .find(|end| reason.is_char_boundary(*end));
    &reason[..end.unwrap_or(0)]
}

/// A function in one run, for which a worker may have resident processes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ResidentFunction {
    pub run: RunNo,
    /// [`Task::reusable_function`]. None stands for all functions of the run, whose fork servers are
    /// needed until it ends.
    pub path: Option<Arc<str>>,
}

impl ResidentFunction {
    /// What may stay on the worker after a trial, and is of no use to other runs.
    pub fn of(start: &StartTrial) -> Vec<Self> {
        let run = start.name.run;
        let mut functions = Vec::new();
        if let Some(path) = start.task.reusable_function() {
            let path = Some(path.into());
            functions.push(ResidentFunction { run, path });
        }
        // Where namespaces are kept apart, each run has its own home, and so its own fork servers.
        let is_python = matches!(
            start.task.function,
            Function::Process(TaskCommand::Python(_))
        );
        if is_python && start.tenant().is_confined() {
            functions.push(ResidentFunction { run, path: None });
        }
        functions
    }
}

/// A granted trial with all that is needed to run it. Large parts are shared.
#[derive(Clone, Debug)]
pub struct StartTrial {
    pub fence: Fence,
    pub name: TrialName,
    pub task: Arc<Task>,
    /// The parameters and artifacts that the trial sees, as nested scopes of which the outermost has
    /// the run's initial parameters. All items of a map share the scope around them, so a worker
    /// needs it only once. A step that has `with` gets no parameters but those that `with` lists.
    pub scope: Scope,
    /// The declared types of parameters, which decide how outputs are read.
    pub kinds: Arc<ParameterKinds>,
    /// The root of the run's code snapshot. None if the trial runs in the working tree.
    pub code_snapshot: Option<Digest>,
    /// For steps that handle a failure or run at the end.
    pub preceding_steps: Option<Arc<PrecedingResults>>,
    /// The stable name of the run's project. Empty unless the task is traced.
    pub project: Arc<str>,
    /// For a run in place, the snapshot that recorded the working tree at submission.
    pub in_place_snapshot: Option<Digest>,
    pub reuse: Reuse,
    /// Set for a task with `cache`.
    pub occurrence: Option<Occurrence>,
    pub surroundings: StepSurroundings,
    /// Whether the cluster has a namespace besides `default`.
    pub has_namespaces: bool,
    /// False if no earlier attempt has saved a checkpoint, so that the worker need not ask for one.
    pub may_have_checkpoint: bool,
    /// What the trial may add to its run while it runs.
    pub added_work: Option<AddedWork>,
    /// The root of a checkpoint that a retry has discarded, and that may still be stored.
    pub outdated_checkpoint: Option<Digest>,
    /// Identifies the upstream builds and objects of the run's partition. A step may read those in
    /// ways that no trace shows, so it reuses no result or checkpoint that was made from others.
    pub build_inputs: Option<Digest>,
    /// For a trial with a share of a GPU: the trials on this worker that have the same number share
    /// a device. The worker chooses which one.
    pub shared_gpu: Option<u32>,
    /// Set for a step with `nodes`.
    pub rank: Option<TrialRank>,
    /// Set if the trial's pool has a rate: the least time between the start of the pool's previous
    /// trial on this worker and its own.
    pub start_spacing: Option<Span>,
    /// The trials with the same value run in one process, and occupy the task's resources once. With
    /// `concurrency` they run together, and otherwise one after another.
    pub process: Option<Fence>,
}

impl StartTrial {
    /// Its [`process`](Self::process), if that runs one trial at a time.
    pub fn sequential_process(&self) -> Option<Fence> {
        if self.task.concurrency().is_some() {
            return None;
        }
        self.process
    }

    pub fn tenant(&self) -> TenantId {
        if self.has_namespaces || !self.name.namespace.is_default() {
            TenantId::Confined(self.name.namespace.clone())
        } else {
            TenantId::Unconfined
        }
    }
}

/// The trials that share a user, a supervisor and caches on a worker.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum TenantId {
    /// The trials of a local run, or of a cluster that has only `default`.
    #[default]
    Unconfined,
    Confined(Namespace),
}

impl TenantId {
    pub fn namespace(&self) -> Namespace {
        match self {
            TenantId::Unconfined => Namespace::DEFAULT,
            TenantId::Confined(namespace) => namespace.clone(),
        }
    }

    pub fn is_confined(&self) -> bool {
        *self != TenantId::Unconfined
    }
}

/// Where a step is defined and how it is being run. The cache uses this to tell the files that the
/// step left in the working tree from those of an identical step elsewhere. It is not sent to the
/// workers of a cluster, which have no working tree.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StepSurroundings {
    /// The path of the pipeline's file, from the root of the project.
    pub pipeline_file: Arc<str>,
    /// A Python file can define several pipelines.
    pub pipeline_name: Arc<str>,
    pub is_in_loop: bool,
    /// Whether the run keeps earlier results, as after `retry` or with `--use-cached`.
    pub has_kept_steps: bool,
}

/// Which of the equal calls in a run a trial is. Two steps of a run that have the same inputs
/// differ in both digests, so they never share a cached result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Occurrence {
    /// Stays the same when other calls are added, removed or reordered.
    pub exact: Digest,
    /// Leaves out where the arguments come from, if the command is called in only one place. It
    /// then stays the same when earlier steps are edited.
    pub minimal: Digest,
}

/// Which earlier results a traced trial may return instead of running.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Reuse {
    /// Results in the cache, if the task has `cache`.
    #[default]
    Cache,
    /// Also the step's own result from before a retry. An earlier step has run again, which may or
    /// may not have changed the inputs.
    OwnResult,
    /// The same for `--use-cached`: the result with this trace, which the step had in the earlier run.
    ResultWithTrace(Digest),
    /// No result: the user has asked for this step to run, or its last attempt has failed.
    Nothing,
}

/// The upstream results that are passed to a failure handler or a finalizer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrecedingResults {
    /// `succeeded`, `failed` or `cancelled`.
    pub state: Arc<str>,
    /// The first failures, as a JSON list of objects.
    pub failures: Arc<str>,
}

impl PrecedingResults {
    /// The text of one failure in the list. `item` is JSON.
    pub fn failure_json(
        step: &str,
        item: Option<&str>,
        attempt: u32,
        reason: &str,
        last_lines: &str,
    ) -> String {
        let text = |text: &str| Value::text(text).raw_json().to_owned();
        format!(
            "{{\"step\": {}, \"item\": {}, \"attempt\": {attempt}, \"reason\": {}, \
             \"last_lines\": {}}}",
            text(&format_step_path(step)),
            item.unwrap_or("null"),
            text(reason),
            text(last_lines),
        )
    }

    pub fn failures_json(failures: &[String]) -> String {
        format!("[{}]\n", failures.join(",\n "))
    }
}

/// The names that a map gives to its lists and to each item. Other enclosing composites have an
/// entry without names, because each has its own scope.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MapNames {
    /// The lists and directories that the map iterates over; a matrix can have several.
    pub lists: Vec<Arc<str>>,
    /// The keys of a matrix, and `iterate_as`.
    pub items: Vec<Arc<str>>,
}

/// The identity of a trial as users and tasks see it.
#[derive(Clone, Debug)]
pub struct TrialName {
    pub run: RunNo,
    pub namespace: Namespace,
    pub run_id: RunId,
    /// When the run was submitted, or its pipeline exported. This distinguishes its OpenTelemetry
    /// trace from those of other runs with the same id.
    pub origin: WallTime,
    pub tag: Arc<str>,
    /// The time for which a schedule has started the run.
    pub scheduled_time: Option<WallTime>,
    /// See [`crate::tracker_variables`]. Empty for a run without a tracker.
    pub tracker_variables: Vec<(String, String)>,
    /// The dot path of the step: `step`, or `map.3.step`.
    pub path: Arc<str>,
    /// The node in its section, which ties starts and outcomes to a position in the graph.
    pub node: NodeNo,
    /// The number of the attempt, from 1.
    pub attempt: u32,
    /// The index of the item or iteration in each enclosing map and loop, outermost first.
    pub indices: Arc<[u32]>,
    /// The names in each enclosing composite, outermost first. Empty for a step that has `with`,
    /// which sees neither items nor lists.
    pub maps: Arc<[MapNames]>,
    /// Set for a step inside a call of a dynamic function. Unlike `path`, it does not depend on the
    /// order in which the calls were made.
    pub call_identity: Option<Digest>,
    /// Whether the step is inside a map with `stream`, whose `indices` need not be positions.
    pub is_in_stream: bool,
    /// The log entry that granted the lease.
    pub granted: LogIndex,
}
