//! The actions that a [`Member`](crate::member::Member) asks for, since it does no I/O itself. Its driver,
//! the daemon or the simulator, must perform them in the order in which they are returned.

use bytes::Bytes;
use dagmar_interpreter::query::DecisionRequest;
use dagmar_state_machine::command::LogPosition;
use dagmar_state_machine::leader::CloseReason;
use dagmar_state_types::reply::Reply;
use dagmar_types::ids::{LogIndex, RunNo, Session, StreamNo};
use dagmar_types::lease::{Sequenced, ToWorker};
use thiserror::Error;

use crate::replica::{OutgoingMessage, PersistRequest, ReceiveError, RoleState, SnapshotMeta};

/// One action for the driver. A `Ticket` identifies a client that waits for a reply, and a `Reader`
/// one that waits to read the state.
#[derive(Debug)]
pub enum MemberOutput<Ticket, Reader> {
    /// This replica's role has changed. The driver closes all worker streams of a former leader,
    /// and opens none while another replica leads.
    RoleChanged(RoleState),
    /// Sends bytes to another replica; they may be lost. If the message announces a snapshot, send
    /// its chunks first and pass the result to [`report_snapshot`](crate::member::Member::report_snapshot).
    ToPeer(OutgoingMessage),
    /// Makes a write durable in one transaction, answered by
    /// [`on_persisted`](crate::member::Member::on_persisted). No other write comes before the answer.
    Persist(PersistRequest),
    /// An entry was applied, and no client has been notified yet. Until the next output is
    /// requested, the state and [`effects`](crate::member::Member::effects) are as the entry left them.
    Applied(AppliedEntry),
    Reply {
        ticket: Ticket,
        reply: Reply,
    },
    /// Lets a client read the state, which is unchanged until the next output is asked for.
    ReadReady(Reader),
    /// The worker in this process has this session, on this stream.
    LocalWorkerReady {
        stream: StreamNo,
        session: Session,
    },
    ToWorker {
        stream: StreamNo,
        message: Sequenced<ToWorker>,
    },
    CloseWorker {
        stream: StreamNo,
        reason: CloseReason,
    },
    /// Pass in all worker messages received so far; the next entry is formed after that.
    PollWorkers,
    /// The run has ended: make its record durable, then propose `Archived`.
    Archive {
        run: RunNo,
    },
    /// Evaluate the condition of a step, then propose `Decided`.
    Decide(Box<DecisionRequest>),
    /// Read the results that the run refers to, then propose `SupplyReferences`.
    ResolveReferences {
        run: RunNo,
    },
    /// Freeze the state before requesting the next output, and save it with this metadata; answered
    /// by [`Member::on_snapshot_saved`](crate::member::Member::on_snapshot_saved).
    SnapshotDue(SnapshotMeta),
    /// Entries before this index may be removed: a durable snapshot holds them.
    TruncateBefore(LogIndex),
    /// The state was replaced by a leader's snapshot, so watchers have missed the entries between.
    Installed(SnapshotMeta),
    /// A peer's message was malformed and is dropped; count it.
    Refused(ReceiveError),
    /// The last output: the process must exit.
    Halt(HaltReason),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedEntry {
    pub position: LogPosition,
    /// The batch as stored in the log; None for an empty entry of consensus, which changes no
    /// state.
    pub bytes: Option<Bytes>,
}

/// A fatal error of a member.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum HaltReason {
    /// The result of the write is unknown, and retrying would not reveal it.
    #[error("the disk is not responding: a log write has not completed in 30 s")]
    DiskHung,
    #[error("cannot read log entry {index}: {reason}")]
    UnreadableEntry { index: LogIndex, reason: String },
    #[error("{0}")]
    LostData(ReceiveError),
    #[error(
        "this coordinator's state diverged from the majority at or before entry {index}. If this \
         happens again, delete everything in --data except the authority.* files to \
         resynchronise"
    )]
    Diverged { index: LogIndex },
}
