//! The inputs and outputs through which a driver runs the agent.

use dagmar_common::ids::{Fence, Session, StreamNo};
use dagmar_common::lease::{FromWorker, Outcome, Sequenced, Start, ToWorker};
use dagmar_common::time::{BootTime, WallTime};

/// An event that the driver reports to its agent. The time is passed with each turn.
#[derive(Debug)]
pub enum AgentInput {
    /// A stream to a leader is open. `born_ready` is set when the worker lives in the process of
    /// its only coordinator: the first log entry holds its hello and this session.
    Connected {
        stream: StreamNo,
        born_ready: Option<Session>,
    },
    Disconnected {
        stream: StreamNo,
    },
    Received {
        stream: StreamNo,
        message: Sequenced<ToWorker>,
    },
    ProcessStarted {
        fence: Fence,
        at: WallTime,
    },
    /// The process ended, ran into its time limit, or could not be started. The agent decides
    /// whether the outcome counts as cancelled.
    ProcessEnded(Outcome),
    /// The trial never ran, because it was taken back or the host lacks processes.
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
        fault: Option<String>,
    },
    /// The process group is gone because we stopped it, so there is not an outcome.
    ProcessStopped {
        fence: Fence,
    },
    /// This process is about to exit: unstarted and newly granted trials are returned.
    Leaving,
    /// This process takes no more trials, and ends when all that it has are over.
    Retiring,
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
        why: Leaving,
    },
    /// Record the start, then start the process. Answered by `ProcessStarted`, `ProcessEnded`,
    /// `ProcessNotStarted` or `StagingFailed`.
    Run(Start),
    /// Send TERM to the group, and KILL after the grace period. Answered by `ProcessEnded` or
    /// `ProcessStopped`.
    Stop {
        fence: Fence,
        why: Stop,
    },
    /// Take these trials back from the supervisor if they have not started. Answered by
    /// `ProcessNotStarted`, or not at all.
    TakeBack(Vec<Fence>),
    /// Exclusive processes must end at this time, which each acknowledged heartbeat moves on. The
    /// supervisor enforces it, because it outlives this daemon.
    Deadline(BootTime),
    /// The leader has answered these fences; their records can be deleted.
    Forget(Vec<Fence>),
    /// The leader knows a newer incarnation of this worker, and the fence table is empty: join
    /// again under a fresh id, with a new agent.
    Rejoin,
}

/// The reason for closing a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leaving {
    /// A message is missing or out of place.
    OutOfOrder,
    /// The leader acknowledged nothing for too long.
    Silent,
    /// The driver opened another stream.
    Replaced,
    /// The worker is retiring; its next hello offers no CPUs.
    Retires,
    /// The next hello reports a change of health.
    HealthChanged,
}

/// The reason for stopping a process; it decides what is reported when the process is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stop {
    /// The run was cancelled; the outcome says so.
    Cancelled,
    /// The worker lost the lease; there is not an outcome.
    NotLeased,
}
