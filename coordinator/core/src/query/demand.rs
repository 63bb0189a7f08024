//! The cluster-wide queue: steps that wait for a worker, grouped by their requirements.
//!
//! Autoscaling relies on these numbers, so they include only steps that another worker would help.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use dagmar_common::graph::Placement;
use dagmar_common::ids::RunId;
use dagmar_common::namespace::Namespace;
use dagmar_common::time::Span;

use super::wait_reasons::{UnschedulableReason, unschedulable_reason};
use crate::placement::ClassNo;
use crate::placement::quota::Allocation;
use crate::state::State;
use crate::state::run::RunRow;

/// Steps with equal requirements that would start immediately if there were enough workers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorkerDemand {
    pub namespace: Namespace,
    pub cpu_millis: u32,
    /// The priority is ignored here, and is 0.
    pub placement: Placement,
    pub steps: u64,
    /// The longest time limit among them; None if a step has none.
    pub time_limit: Option<Span>,
    /// Why no worker takes these steps now.
    pub workers: UnavailableWorkers,
}

/// Numbers of unavailable workers, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UnavailableWorkers {
    /// Workers that take these steps once they have capacity.
    pub busy: u32,
    /// Workers that are too small even when idle.
    pub undersized: u32,
    /// Workers that lack a label.
    pub unlabeled: u32,
    pub draining: u32,
    pub disconnected: u32,
    pub unhealthy: u32,
}

/// A run with a ready step that no connected worker could take, even when idle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunWithoutWorker {
    pub run: RunId,
    /// What that step needs.
    pub cpu_millis: u32,
    pub placement: Placement,
}

/// What the steps of one [`WorkerDemand`] have in common.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct DemandKey<'a> {
    cpu_millis: u32,
    placement: Placement,
    /// Always None unless the steps are grouped by time limit.
    time_limit: Option<Span>,
    namespace: &'a Namespace,
}

/// One ready queue of one run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct QueueId {
    pub run_slot: u32,
    /// The position in the run's `queues`.
    pub index: usize,
}

impl State {
    /// The steps that wait for workers, by requirement; the kind with the most steps comes first.
    pub fn demand(&self) -> Vec<WorkerDemand> {
        let by_time_limit = false;
        self.demand_by(by_time_limit)
    }

    /// Like [`State::demand`]; with `by_time_limit`, different time limits are counted separately.
    pub fn demand_by(&self, by_time_limit: bool) -> Vec<WorkerDemand> {
        let mut demands: BTreeMap<DemandKey<'_>, WorkerDemand> = BTreeMap::new();
        for (queue, steps) in self.waiting_trials() {
            let run = self.runs.get(queue.run_slot);
            let class_no = run.queues[queue.index].class;
            let class = &self.scheduler.classes[class_no];
            let time_limit = longest_time_limit(run, queue.index);
            // The scheduler separates steps by priority and time limit, but they need the same kind
            // of worker.
            let placement = class.placement.clone().with_lifetime(None);
            let placement = Placement {
                priority: 0,
                ..placement
            };
            let key = DemandKey {
                cpu_millis: class.cpu_millis(),
                placement,
                time_limit: if by_time_limit { time_limit } else { None },
                namespace: &class.namespace,
            };
            let demand = demands.entry(key).or_insert_with_key(|key| WorkerDemand {
                namespace: class.namespace.clone(),
                cpu_millis: class.cpu_millis(),
                placement: key.placement.clone(),
                steps: 0,
                time_limit,
                workers: self.unavailable_workers(class_no),
            });
            demand.steps += steps;
            // None means unlimited, so it wins over any limit.
            demand.time_limit = demand.time_limit.zip(time_limit).map(|(a, b)| a.max(b));
        }

        let mut demands: Vec<WorkerDemand> = demands.into_values().collect();
        demands.sort_by_key(|demand| Reverse(demand.steps));
        demands
    }

    /// The runs of a namespace that cannot finish until a suitable worker joins or recovers.
    pub fn runs_without_worker(&self, namespace: &Namespace) -> Vec<RunWithoutWorker> {
        // Many runs have the same requirements, so the workers are checked once for each class.
        let mut checked = BTreeMap::new();
        let mut lacks_worker = |class: ClassNo| {
            *checked
                .entry(class)
                .or_insert_with(|| self.unavailable_workers(class).busy == 0)
        };

        let mut found = Vec::new();
        for (_, run) in self.runs.unarchived() {
            if run.namespace != *namespace {
                continue;
            }
            // A queue has no key if it is empty, or if its run may not start steps.
            let mut waiting = run.queues.iter().filter(|queue| queue.key.is_some());
            if let Some(queue) = waiting.find(|queue| lacks_worker(queue.class)) {
                let class = &self.scheduler.classes[queue.class];
                found.push(RunWithoutWorker {
                    run: run.id.clone(),
                    cpu_millis: class.cpu_millis(),
                    placement: class.placement.clone(),
                });
            }
        }
        found
    }

    /// The number of trials in each queue that lack nothing but a free worker.
    pub(super) fn waiting_trials(&self) -> BTreeMap<QueueId, u64> {
        let mut waiting = self.leasable_trials();
        // Prefetched leases have left their queues, but still wait on a busy worker.
        for worker in &self.workers.rows {
            for (_, lease) in self.prefetched(worker) {
                let run_slot = lease.slot;
                let queues = &self.runs.get(run_slot).queues;
                if let Some(index) = queues.iter().position(|queue| queue.class == lease.class) {
                    *waiting.entry(QueueId { run_slot, index }).or_default() += 1;
                }
            }
        }
        waiting
    }

    /// The number of ready trials in each queue that quotas and pools would allow to start. Queues
    /// share those limits, so each queue gets only what the queues before it have left.
    fn leasable_trials(&self) -> BTreeMap<QueueId, u64> {
        let mut leasable = BTreeMap::new();
        let mut free_slots_by_pool = BTreeMap::new();
        let mut planned_by_namespace: BTreeMap<&Namespace, Allocation> = BTreeMap::new();
        for (run_slot, run) in self.runs.unarchived() {
            for (index, queue) in run.queues.iter().enumerate() {
                // A queue has no key if it is empty, or if its run may not start steps.
                if queue.key.is_none() {
                    continue;
                }

                let class = &self.scheduler.classes[queue.class];
                let planned = planned_by_namespace.entry(&run.namespace).or_default();
                let mut steps = u64::from(queue.len).min(self.quota_slots(queue.class, *planned));
                if let Some(pool) = &class.pool {
                    let free = free_slots_by_pool
                        .entry((&run.namespace, pool))
                        .or_insert_with(|| {
                            u64::from(self.scheduler.pools.free_slots(&run.namespace, pool))
                        });
                    steps = steps.min(*free);
                    *free -= steps;
                }

                if steps > 0 {
                    *planned = planned.plus(class.allocation().times(steps));
                    leasable.insert(QueueId { run_slot, index }, steps);
                }
            }
        }
        leasable
    }

    fn unavailable_workers(&self, class: ClassNo) -> UnavailableWorkers {
        let mut unavailable = UnavailableWorkers::default();
        for (_, worker) in self
            .workers
            .serving(&self.scheduler.classes[class].namespace)
        {
            let count = match unschedulable_reason(self, worker, class) {
                UnschedulableReason::Suspended { .. } | UnschedulableReason::Lost => {
                    &mut unavailable.disconnected
                }
                // A worker at the end of its lifetime offers nothing any more.
                _ if worker.cpu_millis == 0 => &mut unavailable.draining,
                UnschedulableReason::Draining | UnschedulableReason::Terminating { .. } => {
                    &mut unavailable.draining
                }
                UnschedulableReason::InsufficientCpu { .. }
                | UnschedulableReason::InsufficientResource { .. } => &mut unavailable.undersized,
                UnschedulableReason::Unhealthy { .. } => &mut unavailable.unhealthy,
                UnschedulableReason::LabelMismatch { .. } => &mut unavailable.unlabeled,
                UnschedulableReason::Busy { .. }
                | UnschedulableReason::ResourceInUse { .. }
                | UnschedulableReason::Isolation
                | UnschedulableReason::Reserved
                | UnschedulableReason::Avoided { .. }
                | UnschedulableReason::Schedulable => &mut unavailable.busy,
            };
            *count += 1;
        }
        unavailable
    }
}

/// The longest time limit of the tasks of a queue; None if one has none.
fn longest_time_limit(run: &RunRow, queue_index: usize) -> Option<Span> {
    // `queue_of` gives the index of each task's regular queue. If this queue is for isolated
    // trials, its tasks are those of the regular queue that points to it.
    let regular_index = run
        .queues
        .iter()
        .position(|queue| queue.isolated == Some(queue_index as u32))
        .unwrap_or(queue_index) as u32;
    let tasks = run.queue_of.iter().zip(&run.graph.graph.tasks);
    let declared = tasks
        .filter(|(index, _)| **index == regular_index)
        .map(|(_, task)| task);

    // A step that is retried with more memory waits in another queue than its task's regular one.
    let retried = run.memory_increases.keys().filter_map(|&row| {
        let task = run.task_of(row)?;
        (run.queue_index(row, task) == queue_index).then(|| run.graph.graph.task(task))
    });

    let mut limits = declared.chain(retried).map(|task| task.time_limit);
    limits.try_fold(Span(0), |longest, limit| Some(longest.max(limit?)))
}
