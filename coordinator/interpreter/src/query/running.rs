//! The trials that are actually running, as opposed to leased but not started yet.
//!
//! Only the leader knows this, because workers report starts to it without a write to the Raft log.

use dagmar_run_log::{AttemptStatus, NodeCounts, NodeRecord, NodeStatus};
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::Fence;
use dagmar_types::time::WallTime;

use super::records::ClusterTables;
use crate::state::run::RunRow;

/// The running trials of one run, or those that one worker has reported.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunningTrials {
    /// Trials that have started and have no outcome yet, with their start time if it is known.
    trials: SortedMap<Fence, Option<WallTime>>,
}

impl RunningTrials {
    pub const fn new() -> Self {
        RunningTrials {
            trials: SortedMap::new(),
        }
    }

    /// Returns false if the trial was already there.
    pub fn insert(&mut self, fence: Fence, started_at: Option<WallTime>) -> bool {
        let is_new = !self.contains(fence);
        if is_new || started_at.is_some() {
            self.trials.insert(fence, started_at);
        }
        is_new
    }

    /// Like `insert`, but a start time that was known is replaced even by None.
    pub fn set(&mut self, fence: Fence, started_at: Option<WallTime>) {
        self.trials.insert(fence, started_at);
    }

    pub fn remove(&mut self, fence: Fence) -> bool {
        self.trials.remove(&fence).is_some()
    }

    pub fn clear(&mut self) {
        self.trials.clear();
    }

    /// Drops the trials that have no lease.
    pub fn retain_leased(&mut self, cluster: &dyn ClusterTables) {
        self.trials
            .retain(|fence, _| cluster.lease_row(*fence).is_some());
    }

    pub fn len(&self) -> usize {
        self.trials.len()
    }

    pub fn is_empty(&self) -> bool {
        self.trials.is_empty()
    }

    pub fn contains(&self, fence: Fence) -> bool {
        self.trials.contains_key(&fence)
    }

    pub fn started_at(&self, fence: Fence) -> Option<WallTime> {
        self.trials.get(&fence).copied().flatten()
    }

    pub fn fences(&self) -> impl Iterator<Item = Fence> {
        self.trials.keys().copied()
    }

    /// Corrects a record from the state, which shows every leased trial as a running attempt. A
    /// trial that has started gets its start time, and any other trial is shown as ready instead.
    pub fn adjust(&self, mut node: NodeRecord) -> NodeRecord {
        let Some(attempt) = node
            .attempts
            .last_mut()
            .filter(|attempt| attempt.status == AttemptStatus::Running)
        else {
            return node;
        };
        match attempt.log.and_then(|log| self.trials.get(&log.fence)) {
            Some(started_at) => attempt.started_at = started_at.unwrap_or_default(),
            None => {
                node.attempts.pop();
                node.status = NodeStatus::Ready;
            }
        }
        node
    }

    /// The counts of a run as users see them. The state counts every ready or leased task as
    /// active; here, those that have not started count as waiting.
    pub fn counts(&self, run: &RunRow) -> NodeCounts {
        let queued: u64 = run.queues.iter().map(|queue| u64::from(queue.len)).sum();
        let leased_unstarted = u64::from(run.leases).saturating_sub(self.len() as u64);
        let counts = run.counts;
        let idle = (queued + leased_unstarted).min(counts.active);
        NodeCounts {
            waiting: counts.waiting + idle,
            active: counts.active - idle,
            ..counts
        }
    }
}

impl FromIterator<Fence> for RunningTrials {
    fn from_iter<I: IntoIterator<Item = Fence>>(fences: I) -> Self {
        let trials = fences.into_iter().map(|fence| (fence, None)).collect();
        RunningTrials { trials }
    }
}
