//! The cluster-wide queue: steps that wait for a worker, grouped by their requirements.
//!
//! Autoscaling relies on these numbers, so they include only steps that another worker would help.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use dagmar_common::graph::Placement;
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

impl State {
    /// The steps that wait for workers, by requirement; the kind with the most steps comes first.
    pub fn demand(&self) -> Vec<WorkerDemand> {
        self.demand_by(false)
    }

    /// Like [`State::demand`]; with `by_time_limit`, different time limits are counted separately.
    pub fn demand_by(&self, by_time_limit: bool) -> Vec<WorkerDemand> {
        let mut demands: BTreeMap<(u32, Placement, Option<Span>, &Namespace), WorkerDemand> =
            BTreeMap::new();
        for ((slot, index), steps) in self.waiting_trials() {
            let run = self.runs.get(slot);
            let number = run.queues[index].class;
            let class = &self.scheduler.classes[number];
            let time_limit = longest_time_limit(run, index);
            // The scheduler separates steps by priority and time limit, but they need the same kind
            // of worker.
            let placement = class.placement.clone().with_lifetime(None);
            let placement = Placement {
                priority: 0,
                ..placement
            };
            let key = (
                class.cpu_millis(),
                placement,
                if by_time_limit { time_limit } else { None },
                &class.namespace,
            );
            let demand = demands
                .entry(key)
                .or_insert_with_key(|(_, placement, ..)| WorkerDemand {
                    namespace: class.namespace.clone(),
                    cpu_millis: class.cpu_millis(),
                    placement: placement.clone(),
                    steps: 0,
                    time_limit,
                    workers: self.unavailable_workers(number),
                });
            demand.steps += steps;
            // None means unlimited, so it wins over any limit.
            demand.time_limit = demand.time_limit.zip(time_limit).map(|(a, b)| a.max(b));
        }

        let mut demands: Vec<WorkerDemand> = demands.into_values().collect();
        demands.sort_by_key(|demand| Reverse(demand.steps));
        demands
    }

    /// The number of waiting trials in each queue, by run slot and queue index.
    pub(super) fn waiting_trials(&self) -> BTreeMap<(u32, usize), u64> {
        let mut waiting = BTreeMap::new();
        let mut free_slots = BTreeMap::new();
        let mut planned: BTreeMap<&Namespace, Allocation> = BTreeMap::new();
        for (slot, run) in self.runs.live() {
            // Queues of a stopping run have no key.
            let queues = run
                .queues
                .iter()
                .enumerate()
                .filter(|(_, queue)| queue.key.is_some());
            for (index, queue) in queues {
                // More workers do not help the steps that a quota or a pool holds back.
                let planned = planned.entry(&run.namespace).or_default();
                let mut steps = u64::from(queue.len).min(self.quota_slots(queue.class, *planned));
                if let Some(pool) = &self.scheduler.classes[queue.class].pool {
                    let free = free_slots.entry((&run.namespace, pool)).or_insert_with(|| {
                        u64::from(self.scheduler.pools.free_slots(&run.namespace, pool))
                    });
                    steps = steps.min(*free);
                    *free -= steps;
                }

                if steps > 0 {
                    let step = self.scheduler.classes[queue.class].allocation();
                    *planned = planned.plus(step.times(steps));
                    waiting.insert((slot, index), steps);
                }
            }
        }

        // Prefetched leases wait on a busy worker.
        for worker in &self.workers.rows {
            for (_, lease) in self.prefetched(worker) {
                let queues = &self.runs.get(lease.slot).queues;
                if let Some(index) = queues.iter().position(|queue| queue.class == lease.class) {
                    *waiting.entry((lease.slot, index)).or_default() += 1;
                }
            }
        }
        waiting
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
fn longest_time_limit(run: &RunRow, queue: usize) -> Option<Span> {
    // Isolated trials have their own queue, but tasks refer to the regular one.
    let regular = run
        .queues
        .iter()
        .position(|regular| regular.isolated == Some(queue as u32))
        .unwrap_or(queue) as u32;
    let tasks = run.queue_of.iter().zip(&run.graph.graph.tasks);
    let declared = tasks
        .filter(|(index, _)| **index == regular)
        .map(|(_, task)| task);

    // A retry with more memory has left the queue of its task.
    let retried = run.memory_increases.keys().filter_map(|&row| {
        let task = run.task_of(row)?;
        (run.queue_index(row, task) == queue).then(|| run.graph.graph.task(task))
    });

    let mut limits = declared.chain(retried).map(|task| task.time_limit);
    limits.try_fold(Span(0), |longest, limit| Some(longest.max(limit?)))
}
