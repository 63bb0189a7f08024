//! The protocol between a worker and its supervisor: messages in length-prefixed frames.
//!
//! A frame is `length u32 | version u8 | message`, little-endian; the length does not include
//! itself. Every version starts like that, so that either side recognises one that it cannot read.
//! A supervisor outlives an upgrade of its daemon, so each side reads the versions from
//! [`VERSION_MIN`] on. There is no checksum, because a socket pair damages nothing.
//!
//! The order of the fields and variants of a type that derives `Encode` is its form on the wire.
//! Golden files guard it.
//!
//! Messages name a task by its fence. Resident processes that can run the same tasks form a set.

mod batches;
mod encoding;
mod frames;
#[cfg(test)]
mod tests;
pub mod unread_file;

pub use batches::{EventBatch, RequestBatch};
use bincode::{BorrowDecode, Decode, Encode};
pub use frames::FrameReader;

use crate::packed::PackedView;

/// The version that is written.
pub const VERSION: u8 = 5;
/// The oldest version that is read.
pub const VERSION_MIN: u8 = 5;

/// A message from the daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, BorrowDecode)]
pub enum Request<'a> {
    /// The first message of every connection.
    ///
    /// Every task process gets the mark in its environment, as `DAGMAR_SUPERVISOR`. The daemon
    /// chooses it, so that it can find these processes even if it never gets an answer. Tasks that
    /// together need more than `cpu_millis` are queued.
    Hello {
        on_close: OnClose,
        cpu_millis: u32,
        mark: &'a [u8],
    },
    /// Defines variables that many tasks share, under an id; `entries` override those of `base_id`.
    DefineEnvironment {
        id: u32,
        base_id: Option<u32>,
        entries: PackedView<'a>,
    },
    /// From now on, tasks with limits get cgroups. `parents` is a list of two: the directories
    /// `pids` and `memory` of [`crate::cgroup::CgroupParents`].
    UseCgroups {
        version: CgroupVersion,
        parents: PackedView<'a>,
    },
    /// Drops an environment that no later spawn will use.
    RemoveEnvironment {
        id: u32,
    },
    /// The next spawn with this fence waits until it holds a lock. `lock` is a list of two: the
    /// file of a mutex or the directory of a pool, and the text that names the holder.
    Lock {
        fence: u64,
        lock: PackedView<'a>,
    },
    /// These values are masked in the output of the next spawn with this fence.
    Secrets {
        fence: u64,
        values: PackedView<'a>,
    },
    /// The next spawn with this fence may be forked from a fork server. `environment` with
    /// `changes` is the server's whole environment; `argv` is its command line.
    Fork {
        fence: u64,
        environment: u32,
        changes: PackedView<'a>,
        argv: PackedView<'a>,
        /// Set if only the tasks of this run can use the server.
        run: Option<u64>,
    },
    /// The next spawn with this fence goes to an idle resident process of this set, or starts one.
    Resident {
        fence: u64,
        process_set: u64,
        kind: ResidentKind,
    },
    /// The next spawn with this fence needs resources that released sets may hold. It waits until
    /// their idle processes are gone.
    AwaitReleased {
        fence: u64,
    },
    /// Makes the processes of a process set exit once they have no task.
    ReleaseProcessSet {
        process_set: u64,
    },
    Spawn(Spawn<'a>),
    /// Sends TERM, then KILL after the grace.
    Stop {
        fence: u64,
        grace_us: u64,
    },
    /// Sends KILL at once.
    Kill {
        fence: u64,
    },
    /// Recalls a spawn that has not started. A started one keeps running.
    Recall {
        fence: u64,
    },
    /// Requests `TaskList`, which is followed by all unacknowledged exits. A daemon that
    /// connects to a running supervisor gets no events before it asks.
    List,
    /// The end of this trial is stored safely; it is not reported to later daemons.
    Acknowledge {
        fence: u64,
    },
    /// Exclusive tasks may run until this time, in microseconds since boot. An earlier time than
    /// the last one is ignored.
    Deadline {
        at_us: u64,
    },
    /// Stops all tasks and ends the supervisor.
    Shutdown {
        grace_us: u64,
    },
    /// The next spawn with this fence waits for `GiveTurn`. It then starts at least `spacing_us`
    /// after the previous one that had the same number as its `pool`.
    Pace {
        fence: u64,
        pool: u64,
        spacing_us: u64,
    },
    /// A running task starts to wait for other tasks, or continues if `wait` is None.
    SetWaiting {
        fence: u64,
        wait: Option<Wait>,
    },
    /// Answers [`Event::AwaitsTurn`].
    GiveTurn {
        fence: u64,
    },
    /// Follows `Lock`. The lock stays held after the end of the task, until `ReleaseLock`.
    KeepLock {
        fence: u64,
    },
    ReleaseLock {
        fence: u64,
    },
    /// Replaces what is left of the grace of a task that has got TERM by `Stop` or its time limit.
    SetGrace {
        fence: u64,
        grace_us: u64,
    },
    /// Makes the fork servers that belong to this run exit once they have no forks.
    ReleaseForkServers {
        run: u64,
    },
    /// Idle fork servers may keep what the memory limits of all tasks leave of this amount.
    SetMemoryShare {
        bytes: u64,
    },
    /// The command of the next spawn with this fence runs in a container, whose processes have
    /// `variable`, as `name=value`.
    InContainer {
        fence: u64,
        variable: &'a [u8],
    },
    /// Asks for [`Event::Stacks`]. There is no answer unless the task is running.
    ReadStacks {
        fence: u64,
    },
}

impl<'a> Request<'a> {
    pub fn decode(body: &'a [u8]) -> Result<Self, MalformedFrame> {
        let request: Self = encoding::decode(strip_version(body)?)?;
        if request.has_valid_strings() {
            Ok(request)
        } else {
            Err(MalformedFrame::invalid("missing or invalid strings"))
        }
    }

    fn has_valid_strings(&self) -> bool {
        match *self {
            Request::Hello { mark, .. } => !mark.contains(&0),
            Request::UseCgroups { parents, .. } => parents.iter().count() == 2,
            Request::Lock { lock, .. } => lock.iter().count() == 2,
            Request::Spawn(spawn) => spawn.directory.iter().count() == 1 && !spawn.argv.is_empty(),
            _ => true,
        }
    }
}

/// How the resident processes of a set run their tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ResidentKind {
    /// One after another, for as long as none of them can tell that it is not the first.
    ShortCalls,
    /// One after another, with all that earlier ones have loaded.
    Stateful,
    /// The set has a single process, which runs all its tasks at the same time.
    Concurrent,
}

/// The state of a task that waits for others, and leaves its CPUs to them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Wait {
    pub pauses_time_limit: bool,
}

/// Behaviour of the supervisor when the control socket closes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum OnClose {
    /// Kills every task at once.
    Kill,
    /// Lets tasks run and waits this long for another daemon to connect to the listening socket
    /// that was passed as stdout.
    Keep { for_us: u64 },
}

/// A process to start as soon as its CPUs are free.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Spawn<'a> {
    pub fence: u64,
    /// The environment that `additions` change: `name=value` sets a variable, `name` removes one.
    pub environment: u32,
    pub additions: PackedView<'a>,
    /// The working directory, as a list of one.
    pub directory: PackedView<'a>,
    /// The program and its arguments.
    pub argv: PackedView<'a>,
    pub time_limit_us: Option<u64>,
    /// Time between TERM and KILL when the time limit is reached.
    pub grace_us: u64,
    /// Bytes kept from the beginning of each stream. If there are more, the end is kept too, and
    /// the rest is read and counted.
    pub output_max: u64,
    /// The task needs a deadline to start, is stopped at it, and is killed if the supervisor dies.
    pub exclusive: bool,
    /// A task that needs more CPUs than there are runs alone; one that needs none is never queued.
    pub cpu_millis: u32,
    pub limits: Limits,
}

/// When a task is killed. The amounts are for all of its processes together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Limits {
    /// In bytes.
    pub memory: Option<u64>,
    /// Threads count as processes.
    pub processes: Option<u32>,
    /// No memory is reserved for the task, so it is killed before others if the host runs out.
    pub is_best_effort: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum CgroupVersion {
    V1,
    V2,
}

/// What the processes of a task have used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Usage {
    pub cpu_us: u64,
    /// Resident memory in bytes.
    pub peak_memory: u64,
}

impl Usage {
    /// Reads the form in which Python processes send it: both fields, in the host's byte order.
    pub(crate) fn from_ne_bytes(bytes: &[u8]) -> Option<Usage> {
        let ([cpu_us, peak_memory], []) = bytes.as_chunks() else {
            return None;
        };
        let cpu_us = u64::from_ne_bytes(*cpu_us);
        let peak_memory = u64::from_ne_bytes(*peak_memory);
        Some(Usage {
            cpu_us,
            peak_memory,
        })
    }
}

/// What processes use now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct CurrentUsage {
    /// In thousandths of a CPU, on average since the previous report.
    pub cpu_millis: u32,
    /// The bytes that count against [`Limits::memory`], at their most since the previous report.
    pub memory: u64,
}

/// A message from the supervisor.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
pub enum Event<'a> {
    /// The response to `Hello`.
    Welcome {
        pid: u32,
    },
    Started(Started),
    Output {
        header: OutputHeader,
        bytes: &'a [u8],
    },
    Exited(Exited),
    /// The process could not be started.
    SpawnFailed {
        fence: u64,
        stage: SpawnStage,
        errno: i32,
    },
    /// The task never ran: it was stopped or killed while it was queued, or the process that it was
    /// to join has ended.
    Dequeued {
        fence: u64,
    },
    /// A spawn was refused, and started nothing.
    Rejected {
        fence: u64,
        /// True if an earlier spawn had this fence. False if the environment is unknown or the
        /// supervisor is shutting down.
        started: bool,
    },
    TaskList(Vec<ListedTask>),
    /// No process of a released process set is left.
    ProcessSetReleased {
        process_set: u64,
    },
    /// Tasks that could be forked start cold from now on.
    ForkUnavailable {
        reason: &'a str,
    },
    /// A task with [`Request::Pace`] lacks nothing but the leader's permission to start. This is
    /// repeated to each new daemon.
    AwaitsTurn {
        fence: u64,
    },
    /// Sent every few seconds while tasks run. `total` includes the tasks that have ended since.
    Usage {
        total: CurrentUsage,
        /// By fence.
        tasks: Vec<(u64, CurrentUsage)>,
    },
    /// The processes of a task and their stacks, for people to read. Secrets are masked.
    Stacks {
        fence: u64,
        text: &'a str,
    },
}

impl<'a> Event<'a> {
    pub fn decode(body: &'a [u8]) -> Result<Self, MalformedFrame> {
        encoding::decode(strip_version(body)?)
    }
}

/// Origin of a chunk of output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct OutputHeader {
    pub fence: u64,
    pub stream: Stream,
    /// When it was read, in microseconds since 1970.
    pub at_us: i64,
    /// Bytes of this stream that were left out right before this chunk.
    pub omitted: u64,
    /// Bytes of both streams sent before this chunk. The next daemon uses it to recognise chunks
    /// that are resent because its predecessor may not have stored them.
    pub position: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Started {
    pub fence: u64,
    pub pid: u32,
    /// Microseconds since 1970.
    pub wall_us: i64,
    /// Microseconds since boot.
    pub boot_us: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Exited {
    pub fence: u64,
    pub exit: ProcessExit,
    pub cause: ExitCause,
    pub duration_us: u64,
    /// Bytes of both streams that were read and left out.
    pub omitted: u64,
    pub usage: Usage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ProcessExit {
    Code(u8),
    Signal(u8),
}

/// Why a process ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ExitCause {
    Natural,
    TimeLimit,
    Stopped,
    Killed,
    /// Stopped because the supervisor was shut down.
    Shutdown,
    /// An exclusive task was stopped at its deadline: no coordinator had extended it.
    Deadline,
    /// A resident process took too long to load.
    LoadTimeLimit,
    /// Killed for exceeding [`Limits::memory`].
    MemoryLimit,
    /// Killed for exceeding [`Limits::processes`].
    ProcessLimit,
    /// Killed by the kernel within [`Limits::memory`], because the worker had no memory left.
    WorkerOutOfMemory,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Stream {
    Stdout,
    Stderr,
}

/// The stage at which a spawn failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum SpawnStage {
    Pipes,
    Directory,
    Program,
    /// Starting the guard of an exclusive task.
    Guard,
    /// Opening or locking the file of its lock.
    Lock,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ListedTask {
    pub fence: u64,
    /// None while the task is queued.
    pub started: Option<Started>,
    /// Why the task is being stopped; `Natural` if it is not.
    pub cause: ExitCause,
}

/// The message in the body of a frame, if this build reads its version.
fn strip_version(body: &[u8]) -> Result<&[u8], MalformedFrame> {
    let Some((&version, message)) = body.split_first() else {
        return Err(MalformedFrame::invalid("no version"));
    };
    if (VERSION_MIN..=VERSION).contains(&version) {
        Ok(message)
    } else {
        Err(MalformedFrame::Version { found: version })
    }
}

/// Bytes that are not a message of this protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MalformedFrame {
    TooLong {
        bytes: usize,
    },
    Version {
        found: u8,
    },
    /// An unknown message, or one with missing, surplus or invalid fields.
    Invalid(String),
}

impl MalformedFrame {
    fn invalid(reason: impl std::fmt::Display) -> Self {
        MalformedFrame::Invalid(reason.to_string())
    }
}

impl std::fmt::Display for MalformedFrame {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            MalformedFrame::TooLong { bytes } => write!(f, "an oversized frame of {bytes} bytes"),
            MalformedFrame::Version { found } => {
                write!(
                    f,
                    "protocol version {found}, expected {VERSION_MIN} to {VERSION}"
                )
            }
            MalformedFrame::Invalid(reason) => write!(f, "an invalid message: {reason}"),
        }
    }
}

impl std::error::Error for MalformedFrame {}
