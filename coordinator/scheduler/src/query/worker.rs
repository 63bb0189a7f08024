//! Read access to workers and leases.
//!
//! A worker that is out of contact is suspended, and keeps its leases until it is declared lost.

use std::sync::Arc;

use dagmar_interpreter::state::lease::{LeaseRow, NO_FENCE};
use dagmar_interpreter::state::node::NodeFlags;
use dagmar_run_log::NodeStatus;
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::{
    Fence, Incarnation, NodeNo, RunId, RunNo, SectionNo, Session, WorkerId, WorkerNo,
};
use dagmar_types::namespace::{Namespace, NamespaceSet};
use dagmar_types::time::{LogTime, Span};
use dagmar_types::usage::Enforcement;

use super::RunView;
use crate::state::SchedulerState;
use crate::state::worker::{Readiness, WorkerRow};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkerView<'a> {
    pub number: WorkerNo,
    pub id: WorkerId,
    pub incarnation: Incarnation,
    pub name: &'a Arc<str>,
    pub cpu_millis: u32,
    /// Milli-CPUs in use, not counting prefetched leases.
    pub used_cpu_millis: u64,
    pub leases: u32,
    pub labels: &'a [(String, String)],
    pub binary_version: &'a str,
    pub enforcement: Enforcement,
    pub namespaces: &'a NamespaceSet,
    pub(crate) protocol_version: u32,
    pub resources: &'a [(String, u64)],
    /// The amounts of them that are in use.
    pub used_resources: &'a SortedMap<String, u64>,
    /// The session under which the worker is ready; None while it is suspended or lost.
    pub ready_session: Option<Session>,
    /// Log time since which the worker is suspended.
    pub suspended_since: Option<LogTime>,
    pub is_lost: bool,
    pub is_draining: bool,
    /// Why the worker gets no new leases; None if it is healthy.
    pub unhealthy_reason: Option<&'a str>,
    pub lost_after: Span,
    /// When the first of its leases can end; None unless it is suspended and has some.
    pub lost_at: Option<LogTime>,
}

/// One live lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseView {
    pub worker: WorkerNo,
    pub run: RunNo,
    /// The task's place in the graph.
    pub task: (SectionNo, NodeNo),
    /// The worker has to stop this trial. A stopped run does not imply it: finalizers continue.
    pub is_cancelled: bool,
    /// Whether the trial runs in isolation, because its workers were lost repeatedly.
    pub is_isolated: bool,
}

#[derive(Clone, Debug)]
pub struct LeasedStep {
    pub run: RunId,
    /// A dot path.
    pub path: String,
    pub has_checkpoint: bool,
}

impl SchedulerState {
    /// None if the worker has been removed.
    pub fn worker(&self, worker: WorkerNo) -> Option<WorkerView<'_>> {
        let row = self.workers.find(worker)?;
        Some(self.worker_view(worker, row))
    }

    pub fn workers(&self) -> impl Iterator<Item = WorkerView<'_>> {
        let numbered = self.workers.iter();
        numbered.map(|(number, row)| self.worker_view(number, row))
    }

    /// What a member of one namespace may see of a worker's fault. The `reason` may name files and
    /// steps of any namespace that the worker serves, so it is withheld if there are several.
    pub fn redact_fault<'a>(&self, served: &NamespaceSet, reason: &'a str) -> &'a str {
        let is_shared = match served {
            NamespaceSet::All => !self.namespaces.has_only_default(),
            NamespaceSet::Only(names) => {
                let exists = |name: &&Namespace| self.namespaces.get(name).is_some();
                names.iter().filter(exists).count() > 1
            }
        };
        if is_shared {
            "has a fault that only the cluster's operators can see"
        } else {
            reason
        }
    }

    fn worker_view<'a>(&'a self, number: WorkerNo, row: &'a WorkerRow) -> WorkerView<'a> {
        WorkerView {
            number,
            id: row.id,
            incarnation: row.incarnation,
            name: &row.name,
            cpu_millis: row.cpu_millis,
            used_cpu_millis: row.used_cpu_millis,
            leases: row.leases,
            labels: &row.labels,
            binary_version: &row.binary_version,
            enforcement: row.enforcement,
            namespaces: &row.namespaces,
            protocol_version: row.protocol_version,
            resources: &row.resources,
            used_resources: &row.used_resources,
            ready_session: row.is_ready(self.leader_epoch).then_some(row.session),
            suspended_since: row.suspended_since(self.leader_epoch),
            is_lost: row.readiness == Readiness::Lost,
            is_draining: row.is_draining,
            unhealthy_reason: row.unhealthy_reason.as_deref(),
            lost_after: row.lost_after,
            lost_at: self.workers.loss_times.get(&number),
        }
    }

    /// How long a worker keeps a lease without contact. The time limit of the task shortens that,
    /// but never below the time in which an exclusive process stops by itself (lease rule L17).
    pub(crate) fn lost_after(&self, worker: WorkerNo, fence: Fence) -> Span {
        let worker_setting = self.workers.get(worker).lost_after;
        let lease = self.leases.get(fence);
        let class = lease.map(|lease| &self.placer.classes[lease.class]);
        // A class records its tasks' time limit as the lifetime that it requires of a worker.
        let time_limit = class.and_then(|class| class.placement.required_lifetime());
        time_limit.map_or(worker_setting, |limit| {
            worker_setting.min(limit.max(self.ruleset.lost_after_min))
        })
    }

    /// The leases of a worker, oldest first.
    pub fn leases_of(&self, worker: WorkerNo) -> impl Iterator<Item = Fence> + '_ {
        let row = self.workers.find(worker);
        let first = row.map(|row| Fence(row.first_lease));
        // The leases form a linked list of ascending fences, which ends with a link to the lowest
        // number. So this also ends if a corrupt snapshot has a cycle.
        let next = |fence: &Fence| {
            let next = Fence(self.leases.get(*fence)?.next);
            (next > *fence).then_some(next)
        };
        std::iter::successors(first.filter(|fence| fence.0 != NO_FENCE), next)
    }

    /// The lease with this fence, if the worker may report on it. That includes an expired lease
    /// while its trial waits to be granted again.
    pub(crate) fn own_lease(&self, worker: WorkerNo, fence: Fence) -> Option<&LeaseRow> {
        self.leases
            .get(fence)
            .filter(|lease| self.is_holder(worker, lease))
    }

    fn is_holder(&self, worker: WorkerNo, lease: &LeaseRow) -> bool {
        let Some(row) = self.workers.find(worker) else {
            return false;
        };
        if lease.worker == worker {
            return true;
        }

        // A restore removes all workers. They return under an id with the same lower half, and
        // bring the outcomes of their old leases.
        self.workers.is_removed(lease.worker)
            && self.workers.id(lease.worker).short() == row.id.short()
            && row
                .namespaces
                .contains(&self.runs.get(lease.run_index).namespace)
    }

    /// The run to which a lease belongs, if the worker may report on that lease.
    pub fn run_leased_to(&self, worker: WorkerNo, fence: Fence) -> Option<RunView<'_>> {
        let lease = self.own_lease(worker, fence)?;
        self.run(self.runs.get(lease.run_index).number)
    }

    /// The run to which a lease belongs, whichever worker has it.
    pub fn run_of_lease(&self, fence: Fence) -> Option<RunView<'_>> {
        let lease = self.leases.get(fence)?;
        self.run(self.runs.get(lease.run_index).number)
    }

    /// The step to which a lease belongs, whichever worker has it.
    pub fn step_of_lease(&self, fence: Fence) -> Option<LeasedStep> {
        let lease = self.leases.get(fence)?;
        let run = self.runs.get(lease.run_index);
        Some(LeasedStep {
            run: run.id.clone(),
            path: run.path(lease.node),
            has_checkpoint: run.nodes.get(lease.node).has_checkpoint,
        })
    }

    /// Whether a worker may report on some lease in the namespace.
    pub fn has_lease_in(&self, worker: WorkerNo, namespace: &Namespace) -> bool {
        let expired = self
            .workers
            .numbers_across_restores(self.workers.id(worker))
            .flat_map(|number| self.leases.expired_of(number));
        self.leases_of(worker)
            .chain(expired)
            .filter_map(|fence| self.own_lease(worker, fence))
            .any(|lease| self.runs.get(lease.run_index).namespace == *namespace)
    }

    /// Live leases of `exclusive` and `idempotent: false` trials.
    pub fn guarded_leases(&self) -> Vec<Fence> {
        let live = self.leases.iter().filter(|(_, lease)| lease.is_live);
        let guarded = live.filter(|(_, row)| !self.placer.classes[row.class].guarantees.is_none());
        guarded.map(|(fence, _)| fence).collect()
    }

    /// Whether the lease was taken from this worker while its trial still waits under that fence,
    /// so that the worker can reacquire it. Never for `exclusive` trials, which have stopped by
    /// then, nor for `idempotent: false` ones, which do not wait, nor for a rank, whose peers have
    /// been stopped.
    pub fn can_reacquire(&self, worker: WorkerNo, fence: Fence) -> bool {
        let lease = self
            .leases
            .get(fence)
            .filter(|row| !row.is_live && row.worker == worker);
        lease.is_some_and(|lease| {
            let guarantees = self.placer.classes[lease.class].guarantees;
            guarantees.is_none()
                && !lease.is_evicted
                && self.gang_of(lease).is_none()
                && self.runs.get(lease.run_index).stop.is_none()
        })
    }

    /// A live lease: neither ended nor taken from its worker.
    pub fn lease(&self, fence: Fence) -> Option<LeaseView> {
        let lease = self.leases.live(fence)?;
        let run = self.runs.get(lease.run_index);
        let node = run.nodes.get(lease.node);
        let is_cancelled =
            node.status == NodeStatus::Leased && node.flags.has(NodeFlags::CANCELLING);
        Some(LeaseView {
            worker: lease.worker,
            run: run.number,
            task: run.locate(lease.node),
            is_cancelled: is_cancelled
                || lease.is_evicted
                || run
                    .gangs
                    .get(&lease.node)
                    .is_some_and(|gang| gang.is_stopping),
            is_isolated: self.placer.classes[lease.class].is_isolated,
        })
    }
}
