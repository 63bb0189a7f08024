//! Read access to workers and leases.

use std::collections::BTreeMap;
use std::sync::Arc;

use dagmar_common::ids::{Fence, Incarnation, RunNo, Session, WorkerId, WorkerNo};
use dagmar_common::record::NodeStatus;
use dagmar_common::time::{LogTime, Span};

use crate::state::State;
use crate::state::node::NodeFlags;
use crate::state::worker::{Readiness, WorkerRow};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkerView<'a> {
    pub number: WorkerNo,
    pub id: WorkerId,
    pub incarnation: Incarnation,
    pub name: &'a Arc<str>,
    pub cpu_millis: u32,
    /// Milli-CPUs in use, not counting leases granted ahead.
    pub used: u64,
    pub leases: u32,
    pub labels: &'a [(String, String)],
    pub program: &'a str,
    pub protocol: u32,
    pub resources: &'a [(String, u64)],
    /// The amounts of them that are in use.
    pub taken: &'a BTreeMap<String, u64>,
    /// The session under which the worker is ready; None while it is suspended or lost.
    pub ready: Option<Session>,
    /// Log time since which the worker is suspended.
    pub suspended_since: Option<LogTime>,
    pub is_lost: bool,
    pub is_removed: bool,
    pub drains: bool,
    /// Why the worker gets no new leases; None if it is healthy.
    pub unhealthy: Option<&'a str>,
    pub lost_after: Span,
    /// When the first of its leases can end; None unless it is suspended and has some.
    pub lost_at: Option<LogTime>,
}

/// One live lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseView {
    pub worker: WorkerNo,
    pub run: RunNo,
    /// The run was cancelled or timed out, so the worker has to stop this trial.
    pub is_cancelled: bool,
    /// Whether the trial runs in isolation, because its workers were lost repeatedly.
    pub is_alone: bool,
}

impl State {
    pub fn worker(&self, worker: WorkerNo) -> Option<WorkerView<'_>> {
        let row = self.workers.rows.get(worker.0 as usize)?;
        Some(self.worker_view(worker, row))
    }

    pub fn workers(&self) -> impl Iterator<Item = WorkerView<'_>> {
        let numbered = (0..).map(WorkerNo).zip(&self.workers.rows);
        numbered.map(|(number, row)| self.worker_view(number, row))
    }

    fn worker_view<'a>(&'a self, number: WorkerNo, row: &'a WorkerRow) -> WorkerView<'a> {
        WorkerView {
            number,
            id: row.id,
            incarnation: row.incarnation,
            name: &row.name,
            cpu_millis: row.cpu_millis,
            used: row.used,
            leases: row.leases,
            labels: &row.labels,
            program: &row.program,
            protocol: row.protocol,
            resources: &row.resources,
            taken: &row.taken,
            ready: row.is_ready(self.leader_epoch).then_some(row.session),
            suspended_since: row.away_since(self.leader_epoch),
            is_lost: row.readiness == Readiness::Lost,
            is_removed: row.readiness == Readiness::Removed,
            drains: row.drains,
            unhealthy: row.unhealthy.as_deref(),
            lost_after: row.lost_after,
            lost_at: self.lost_at(number),
        }
    }

    /// The time at which the first lease of an absent worker can end.
    pub(crate) fn lost_at(&self, worker: WorkerNo) -> Option<LogTime> {
        let since = self.workers.get(worker).away_since(self.leader_epoch)?;
        self.leases_of(worker).map(|fence| since + self.lost_after(worker, fence)).min()
    }

    /// How long a worker keeps a lease without contact. The time limit of the task shortens that,
    /// but never below the time in which an exclusive process stops by itself (lease rule L17).
    pub(crate) fn lost_after(&self, worker: WorkerNo, fence: Fence) -> Span {
        let own = self.workers.get(worker).lost_after;
        let lease = self.leases.get(fence);
        let class = lease.map(|lease| &self.schedule.classes[lease.class as usize]);
        let time_limit = class.and_then(|class| class.placement.stay());
        time_limit.map_or(own, |limit| own.min(limit.max(self.ruleset.lost_after_min)))
    }

    /// The leases of a worker, oldest first.
    pub fn leases_of(&self, worker: WorkerNo) -> impl Iterator<Item = Fence> + '_ {
        let first = self.workers.rows.get(worker.0 as usize).map_or(0, |row| row.first);
        let next = |fence: &Fence| self.leases.get(*fence).map(|lease| Fence(lease.next));
        std::iter::successors(Some(Fence(first)), next).take_while(|fence| fence.0 != 0)
    }

    /// Live leases of `exclusive` and `idempotent: false` trials.
    pub fn guarded_leases(&self) -> Vec<Fence> {
        let live = self.leases.iter().filter(|(_, lease)| lease.is_live);
        let careful =
            live.filter(|(_, row)| !self.schedule.classes[row.class as usize].care.is_none());
        careful.map(|(fence, _)| fence).collect()
    }

    /// Whether the lease was taken from this worker while its trial still waits under that fence,
    /// so that the worker can regain it. Never true for `exclusive` trials, which have stopped by
    /// then, nor for `idempotent: false` ones, which do not wait.
    pub fn waits_under(&self, worker: WorkerNo, fence: Fence) -> bool {
        let lease = self.leases.get(fence).filter(|row| !row.is_live && row.worker == worker);
        lease.is_some_and(|lease| {
            let care = self.schedule.classes[lease.class as usize].care;
            care.is_none() && self.runs.get(lease.slot).stop.is_none()
        })
    }

    /// A live lease: neither ended nor taken from its worker.
    pub fn lease(&self, fence: Fence) -> Option<LeaseView> {
        let lease = self.leases.live(fence)?;
        let run = self.runs.get(lease.slot);
        let node = run.nodes.get(lease.node);
        let is_cancelling =
            node.status == NodeStatus::Leased && node.flags.has(NodeFlags::CANCELLING);
        Some(LeaseView {
            worker: lease.worker,
            run: run.number,
            is_cancelled: is_cancelling || run.stop.is_some(),
            is_alone: self.schedule.classes[lease.class as usize].is_alone,
        })
    }
}
