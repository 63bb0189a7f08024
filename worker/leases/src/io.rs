//! The inputs and outputs of the agent, which is the worker's state machine for leases.
//!
//! The agent does no I/O. Its driver reports events from the network and from processes as
//! [`AgentInput`]s, and carries out the resulting [`AgentOutput`]s. They name a trial by its
//! [`Fence`].

use dagmar_types::ids::{Fence, Session, StreamNo};
use dagmar_types::lease::{
    BarrierNotice, FromWorker, Outcome, ProgressAnswer, ProgressQuery, ResidentFunction, Sequenced,
    StartTrial, StepRequests, ToWorker,
};
use dagmar_types::time::{BootTime, Span, WallTime};

/// An event that the driver reports to its agent. The time is passed with each turn.
#[derive(Debug)]
pub enum AgentInput {
    /// A stream to a leader is open. `local_session` is set when the worker lives in the process of
    /// its only coordinator: the first log entry holds its hello and this session.
    Connected {
        stream: StreamNo,
        local_session: Option<Session>,
    },
    Disconnected {
        stream: StreamNo,
    },
    Received {
        stream: StreamNo,
        message: Sequenced<ToWorker>,
    },
    /// The leader has granted a trial that cannot be decoded, and that ends with this failure.
    UndecodableStart(Outcome),
    ProcessStarted {
        fence: Fence,
        at: WallTime,
    },
    /// A rank of a step with `nodes` waits for the others. Answered by `PassBarrier` or `Stop`.
    AtBarrier(BarrierNotice),
    /// The next requests of a process that adds work to its run. Their data is in the store.
    Requests(StepRequests),
    /// A process that adds work to its run asks for the leader's next answer. Answered once, by
    /// [`AgentOutput::Progress`].
    QueryProgress(ProgressQuery),
    /// The process has exited and its results are being stored, so another trial may start.
    /// `ProcessEnded` follows.
    CpusFreed {
        fence: Fence,
    },
    /// The process ended, ran into its time limit, or could not be started. The agent decides
    /// whether the outcome counts as cancelled.
    ProcessEnded(Outcome),
    /// The trial never ran, because it was recalled, the host lacks processes, or the store is
    /// unavailable.
    ProcessNotStarted {
        fence: Fence,
    },
    /// The trial never ran, because this host could not fetch or write what it needs.
    StagingFailed {
        fence: Fence,
        reason: String,
    },
    /// The result of a periodic check: why this host cannot run trials, or None.
    HealthChecked {
        unhealthy_reason: Option<String>,
    },
    /// The number of this host's GPUs that work.
    GpusCounted(u64),
    /// The process group is gone because we stopped it, so there is no outcome.
    ProcessStopped {
        fence: Fence,
    },
    /// This process is about to exit: unstarted and newly granted trials are returned.
    ShutDown,
    /// This process takes no more trials, and exits when its trials have ended.
    Drain,
    /// Like `ShutDown`, and the running trials are stopped too.
    StopAll(StopCause),
}

impl AgentInput {
    /// The trial that this input ends, with or without an outcome.
    pub fn ended_trial(&self) -> Option<Fence> {
        match self {
            AgentInput::ProcessEnded(Outcome { fence, .. })
            | AgentInput::ProcessNotStarted { fence }
            | AgentInput::ProcessStopped { fence }
            | AgentInput::StagingFailed { fence, .. } => Some(*fence),
            _ => None,
        }
    }
}

/// An action that the driver carries out for its agent, in order.
#[derive(Debug)]
pub enum AgentOutput {
    Send {
        stream: StreamNo,
        message: Sequenced<FromWorker>,
    },
    /// Close this stream and look for the leader among all members, the last one included.
    Close {
        stream: StreamNo,
        reason: DisconnectReason,
    },
    /// Record the start, then start the process. Answered by `ProcessStarted`, `ProcessEnded`,
    /// `ProcessNotStarted` or `StagingFailed`.
    Run(StartTrial),
    /// Fetch the inputs of a trial that waits for a busy resident process. This has no answer.
    PrefetchInputs(StartTrial),
    /// Let a rank continue that has reported `AtBarrier`.
    PassBarrier(BarrierNotice),
    /// Send TERM to the group, and KILL after the grace period. Answered by `ProcessEnded` or
    /// `ProcessStopped`.
    Stop { fence: Fence, reason: StopCause },
    /// A process that has got TERM begins to clean up with calls, and gets the time of a finalizer
    /// before KILL. Or that cleanup was stopped, and only the usual grace period is left.
    SetCleaningUp { fence: Fence, is_cleaning_up: bool },
    /// Recall these trials from the supervisor if they have not started. Answered by
    /// `ProcessNotStarted`, or not at all.
    Recall(Vec<Fence>),
    /// Exclusive processes must end at this time, which each acknowledged heartbeat moves on. The
    /// supervisor enforces it, because it outlives this daemon.
    ExclusiveDeadline(BootTime),
    /// Pass this to the process that has asked for it.
    Progress(ProgressAnswer),
    /// The leader has answered these fences; their records can be deleted.
    Forget(Vec<Fence>),
    /// End the resident processes of this function, if there are any. None of them has a trial.
    ReleaseResidents(ResidentFunction),
    /// The leader knows a newer incarnation of this worker, and the fence table is empty: join
    /// again under a fresh id, with a new agent.
    Rejoin,
}

/// The reason for closing a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DisconnectReason {
    /// A message is missing or out of place.
    OutOfOrder,
    /// The leader acknowledged nothing for too long.
    Silent,
    /// The driver opened another stream.
    Replaced,
    /// The worker is draining; its next hello offers no CPUs.
    Draining,
    /// The next hello reports a change of health.
    HealthChanged,
}

/// The reason for stopping a process; it decides what is reported when the process is gone. The
/// order matters: a later variant overrides an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StopCause {
    /// The worker is leaving. The process gets `grace` to exit. Its outcome is `Cancelled` only if
    /// the stop has reached it, so a trial that had already finished keeps its result.
    Evicted { grace: Span },
    /// The run was cancelled; the outcome says so.
    Cancelled,
    /// The worker lost the lease; there is no outcome.
    NotLeased,
}
