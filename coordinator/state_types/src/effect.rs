//! What goes into applying one entry, and what comes out: replies to clients, and effects that the
//! leader performs outside the state.

use std::sync::Arc;

use dagmar_run_log::{NodeStatus, RunStatus};
use dagmar_types::collections::SortedSet;
use dagmar_types::ids::{Fence, LogIndex, NodeNo, RunNo, SectionNo, WorkerNo};
use dagmar_types::lease::BarrierNotice;
use dagmar_types::time::{LogTime, WallTime};

use crate::reply::Reply;

/// Position and time of the entry being applied.
#[derive(Clone, Copy, Debug)]
pub struct EntryContext {
    pub index: LogIndex,
    pub now: LogTime,
    pub wall: WallTime,
}

/// The replies and effects of one entry. Its buffers are reused from entry to entry.
#[derive(Debug, Default)]
pub struct ApplyOutput {
    /// One reply for each command of the batch, in order.
    pub replies: Vec<Reply>,
    /// Effects in the order in which the leader performs them; followers drop them.
    pub effects: Vec<Effect>,
    /// The leases that were added, written or removed, possibly with repetitions.
    pub changed_leases: Vec<Fence>,
    /// Children whose steps have ended. They are cancelled before the entry ends.
    pub orphans: Vec<RunNo>,
    /// Ended calls that were made again. They are restarted before the entry ends.
    pub call_reruns: Vec<CallRerun>,
    /// The indexes of runs that have grown beyond the state limit. They are stopped before the next
    /// turn on the agenda.
    pub oversized: SortedSet<u32>,
}

/// An ended call that the function has made again, and that runs again.
#[derive(Clone, Copy, Debug)]
pub struct CallRerun {
    /// The index of its run in the run table.
    pub run_index: u32,
    pub group: u32,
    pub frame: u32,
}

impl ApplyOutput {
    pub fn clear(&mut self) {
        self.replies.clear();
        self.effects.clear();
        self.changed_leases.clear();
    }

    /// The runs that have ended in this entry so far.
    pub fn ended_runs(&self) -> impl Iterator<Item = RunNo> {
        self.effects.iter().filter_map(|effect| match effect {
            Effect::Event(RunEvent::RunEnded { run, .. }) => Some(*run),
            _ => None,
        })
    }

    /// Mixes the decisions of this entry into a hash. Replicas of different versions compare such
    /// hashes, so the numbers in `Effect::hash_words` must never change.
    pub fn hash_into(&self, hash: u64) -> u64 {
        self.effects
            .iter()
            .filter_map(Effect::hash_words)
            .flatten()
            .fold(hash, mix_hash)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// A new lease. The session builds its `Start` message from the state when it is sent.
    Start {
        worker: WorkerNo,
        fence: Fence,
    },
    /// The worker should return the lease, unless its trial has started.
    Recall {
        worker: WorkerNo,
        fence: Fence,
    },
    Cancel {
        worker: WorkerNo,
        fence: Fence,
    },
    /// The worker must stop a trial that it no longer holds a lease for.
    Kill {
        worker: WorkerNo,
        fence: Fence,
    },
    /// The acknowledgement of one outcome or one returned fence.
    Recorded {
        worker: WorkerNo,
        fence: Fence,
    },
    /// An outcome does not count, because the worker does not hold the latest lease of its trial.
    Refused {
        worker: WorkerNo,
        fence: Fence,
    },
    /// A newer incarnation of the worker exists; all streams of the older one are notified.
    Stale {
        worker: WorkerNo,
    },
    /// A trial may continue: it need no longer wait for the other ranks of a step with `nodes`, or
    /// for the rate limit of its pool.
    PassBarrier {
        worker: WorkerNo,
        notice: BarrierNotice,
    },
    Event(RunEvent),
    /// A node has started to wait for a user. Automation turns this into an alert.
    AwaitsApproval {
        run: RunNo,
        node: u32,
    },
    /// The run has ended: write its record, then propose `Archived`.
    Archive {
        run: RunNo,
    },
    /// Evaluate the condition of a node, then propose `Decided`.
    Decide {
        run: RunNo,
        node: u32,
    },
    /// The run has left the queue: read the results that it refers to, then propose
    /// `SupplyReferences`.
    ResolveReferences {
        run: RunNo,
    },
    /// A trial that adds work has news: accepted requests, ended calls, or room for more items.
    Progress {
        worker: WorkerNo,
        fence: Fence,
    },
}

impl Effect {
    /// None for events, which only report other changes.
    fn hash_words(&self) -> Option<[u64; 3]> {
        Some(match self {
            Effect::Start { worker, fence } => [1, worker.0.into(), fence.0],
            Effect::Recall { worker, fence } => [2, worker.0.into(), fence.0],
            Effect::Cancel { worker, fence } => [3, worker.0.into(), fence.0],
            Effect::Kill { worker, fence } => [4, worker.0.into(), fence.0],
            Effect::Recorded { worker, fence } => [5, worker.0.into(), fence.0],
            Effect::Refused { worker, fence } => [6, worker.0.into(), fence.0],
            Effect::Stale { worker } => [7, worker.0.into(), 0],
            Effect::Archive { run } => [8, run.0, 0],
            Effect::Decide { run, node } => [9, run.0, (*node).into()],
            Effect::ResolveReferences { run } => [10, run.0, 0],
            Effect::PassBarrier { worker, notice } => [20, worker.0.into(), notice.fence.0],
            Effect::Event(_) | Effect::Progress { .. } | Effect::AwaitsApproval { .. } => {
                return None;
            }
        })
    }
}

pub fn mix_hash(hash: u64, number: u64) -> u64 {
    Fence(hash ^ number).hash()
}

/// A change of a run, for watchers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RunEvent {
    RunStarted {
        run: RunNo,
        index: LogIndex,
    },
    /// A node other than a terminal changed to `status`. A failed attempt that will be retried
    /// shows as `Ready` (or `Waiting` during a backoff) with `attempt` grown.
    Node {
        run: RunNo,
        section: SectionNo,
        node: NodeNo,
        /// The item index in each enclosing map, outermost first; shared with the node's frame.
        indices: Arc<[u32]>,
        status: NodeStatus,
        attempt: u32,
        /// Attempts of earlier generations, which `attempt` does not count.
        earlier_attempts: u32,
        /// Wall time of the entry that changed the node.
        at: WallTime,
    },
    /// Something that the user should know about the step at a dot path, before it ends.
    Warning {
        run: RunNo,
        path: Arc<str>,
        message: Arc<str>,
        at: WallTime,
    },
    RunEnded {
        run: RunNo,
        status: RunStatus,
        index: LogIndex,
    },
}
