//! Trials that are running, which only a leader knows: workers report starts to it, not to the log.

use std::collections::BTreeMap;

use dagmar_common::ids::{Fence, WorkerNo};
use dagmar_common::record::{AttemptStatus, NodeCounts, NodeRecord, NodeStatus};
use dagmar_common::time::{LogTime, WallTime};

use crate::state::State;
use crate::state::run::RunRow;

/// The running trials, as reported to the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunningTrials {
    /// Trials that have started and have no outcome yet, with their start time if it is known.
    trials: BTreeMap<Fence, Option<WallTime>>,
    /// The leader's clock. The state's time advances only with log entries.
    pub now: LogTime,
}

impl RunningTrials {
    /// Assumes that trials with CPUs on a disconnected worker are running: a new leader has not
    /// been notified of their starts, and a running step must not look idle.
    pub fn assume_running(&mut self, state: &State) {
        let numbered = (0..).map(WorkerNo).zip(&state.workers.rows);
        let suspended = numbered
            .filter(|(_, row)| row.leases > 0 && row.suspended_since(state.leader_epoch).is_some());
        for fence in suspended.flat_map(|(worker, _)| state.leases_of(worker)) {
            if state
                .leases
                .live(fence)
                .is_some_and(|lease| lease.is_charged)
            {
                self.insert(fence, None);
            }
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

    pub fn remove(&mut self, fence: Fence) -> bool {
        self.trials.remove(&fence).is_some()
    }

    pub fn clear(&mut self) {
        self.trials.clear();
    }

    /// Adds those of a worker's reported starts for which `is_own` holds.
    pub(crate) fn extend_own(&mut self, reported: &RunningTrials, is_own: impl Fn(Fence) -> bool) {
        self.trials
            .extend(reported.trials.iter().filter(|(fence, _)| is_own(**fence)));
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
    pub(super) fn adjust(&self, mut node: NodeRecord) -> NodeRecord {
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
    pub(super) fn counts(&self, state: &State, run: &RunRow) -> NodeCounts {
        let leases = self.fences().filter_map(|fence| state.leases.live(fence));
        let running = leases.filter(|lease| state.runs.get(lease.slot).number == run.number);
        let queued: u64 = run.queues.iter().map(|queue| u64::from(queue.len)).sum();
        let leased_unstarted = u64::from(run.leases).saturating_sub(running.count() as u64);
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
        RunningTrials {
            trials,
            now: LogTime(0),
        }
    }
}
