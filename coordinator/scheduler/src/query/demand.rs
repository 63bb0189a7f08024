//! The cluster-wide queue: steps that wait for a worker, grouped by their requirements.
//!
//! Autoscaling relies on these numbers, so they include only steps that another worker would help.

use std::cmp::Reverse;

use dagmar_interpreter::state::class::ClassNo;
use dagmar_types::collections::SortedMap;
use dagmar_types::graph::Placement;
use dagmar_types::ids::RunId;
use dagmar_types::namespace::Namespace;
use dagmar_types::time::Span;

use super::wait_reasons::{UnschedulableReason, unschedulable_reason};
use crate::placement::class::WaitStatus;
use crate::placement::quota::Allocation;
use crate::state::SchedulerState;
use crate::state::census::ClassQueue;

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
    /// The number of a scheduling class with these requirements, for [`SchedulerState::workers_for`].
    pub class: u32,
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

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunsWithoutWorker {
    pub count: u64,
    /// The first of them, starting with the one that was submitted last.
    pub newest: Vec<RunWithoutWorker>,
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

/// The trials of one scheduling class that lack nothing but a free worker.
pub(super) struct WaitingTrials<'a> {
    class: ClassNo,
    pub(crate) queue: &'a ClassQueue,
    /// The number of ready trials that quotas and pools would allow to start.
    leasable: u64,
}

impl WaitingTrials<'_> {
    /// Prefetched leases have left their queues, but still wait on a busy worker.
    fn count(&self) -> u64 {
        self.leasable + self.queue.prefetched
    }
}

impl SchedulerState {
    /// The steps that wait for workers, by requirement; the kind with the most steps comes first.
    pub fn demand(&self) -> Vec<WorkerDemand> {
        let by_time_limit = false;
        self.demand_by(by_time_limit, |_| true)
    }

    /// Like [`SchedulerState::demand`], for the visible namespaces. With `by_time_limit`, different
    /// time limits are counted separately.
    pub fn demand_by(
        &self,
        by_time_limit: bool,
        is_visible: impl Fn(&Namespace) -> bool,
    ) -> Vec<WorkerDemand> {
        let mut demands: SortedMap<DemandKey<'_>, WorkerDemand> = SortedMap::new();
        for trials in self.waiting_trials(is_visible) {
            let class = &self.placer.classes[trials.class];
            // A class records its tasks' time limit as the lifetime that it requires of a worker.
            let time_limit = class.placement.required_lifetime();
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
                class: trials.class.0,
            });
            // Trials that share a process need its resources only once.
            demand.steps += trials.count().div_ceil(class.trials_per_process().into());
            // None means unlimited, so it wins over any limit.
            demand.time_limit = demand.time_limit.zip(time_limit).map(|(a, b)| a.max(b));
        }

        let mut demands: Vec<WorkerDemand> = demands.into_values().collect();
        demands.sort_by_key(|demand| Reverse(demand.steps));
        demands
    }

    /// Why no worker takes the steps of a demand, which may come from an earlier state. Returns
    /// None if their class has been replaced since, which happens only when none of them waits.
    pub fn workers_for(&self, demand: &WorkerDemand) -> Option<UnavailableWorkers> {
        let class = self.placer.classes.get(demand.class as usize)?;
        let is_same = class.namespace == demand.namespace
            && class.cpu_millis() == demand.cpu_millis
            && class.placement.amounts == demand.placement.amounts
            && class
                .placement
                .required_labels()
                .eq(demand.placement.required_labels());
        is_same.then(|| self.unavailable_workers(ClassNo(demand.class)))
    }

    /// The runs of a namespace that cannot finish until a suitable worker joins or recovers. At most
    /// `limit` of them are described.
    pub fn runs_without_worker(&self, namespace: &Namespace, limit: usize) -> RunsWithoutWorker {
        let mut stuck = Vec::new();
        // By the index of the run. A run may wait in many classes, but counts once.
        let mut is_counted = vec![false; self.runs.rows.len()];
        for &class_no in self.census.queues.classes.keys() {
            let class = &self.placer.classes[class_no];
            if class.namespace != *namespace || class.waiting.is_empty() {
                continue;
            }
            // A search that finds no worker may visit all of them. The scheduler has already done
            // that for a parked class.
            if class.status != WaitStatus::Parked && self.has_usable_worker(class_no) {
                continue;
            }
            for waiting in &class.waiting {
                if !is_counted[waiting.run_index as usize] {
                    is_counted[waiting.run_index as usize] = true;
                    stuck.push((waiting, class));
                }
            }
        }
        stuck.sort_by_key(|(waiting, _)| Reverse(waiting.run));

        let newest = stuck
            .iter()
            .take(limit)
            .map(|(waiting, class)| RunWithoutWorker {
                run: self.runs.get(waiting.run_index).id.clone(),
                cpu_millis: class.cpu_millis(),
                placement: class.placement.clone(),
            });
        RunsWithoutWorker {
            count: stuck.len() as u64,
            newest: newest.collect(),
        }
    }

    /// The classes with trials that lack nothing but a free worker.
    pub(super) fn waiting_trials(
        &self,
        is_visible: impl Fn(&Namespace) -> bool,
    ) -> Vec<WaitingTrials<'_>> {
        let mut waiting = Vec::new();
        for (&class, queue) in &self.census.queues.classes {
            if is_visible(&self.placer.classes[class].namespace) {
                waiting.push(WaitingTrials {
                    class,
                    queue,
                    leasable: 0,
                });
            }
        }
        waiting.sort_by_cached_key(|trials| trials.queue.oldest_sequence());
        self.share_out_limits(&mut waiting);
        waiting.retain(|trials| trials.count() > 0);
        waiting
    }

    /// Divides the room in quotas and pools among the classes, in the given order.
    fn share_out_limits(&self, waiting: &mut [WaitingTrials<'_>]) {
        let mut free_slots_by_pool = SortedMap::new();
        let mut planned_by_namespace: SortedMap<&Namespace, Allocation> = SortedMap::new();
        // Each class gets one trial before any gets more. Otherwise a long queue for which nobody
        // can start a worker would hide the other classes from their autoscalers.
        for most in [1, u64::MAX] {
            for trials in &mut *waiting {
                let class = &self.placer.classes[trials.class];
                // The rate of the pool is the bottleneck, and another worker would not raise it.
                if self.placer.next_turn_in_pool(trials.class).is_some() {
                    continue;
                }

                let per_process = u64::from(class.trials_per_process());
                let planned = planned_by_namespace.entry(&class.namespace).or_default();
                let wanted = most
                    .saturating_mul(per_process)
                    .min(trials.queue.startable - trials.leasable);
                let processes = self.quota_capacity(trials.class, *planned);
                let mut steps = wanted.min(processes.saturating_mul(per_process));
                if let Some(pool) = &class.pool {
                    let free = free_slots_by_pool
                        .entry((&class.namespace, pool))
                        .or_insert_with(|| {
                            u64::from(self.placer.pools.free_slots(&class.namespace, pool))
                        });
                    steps = steps.min(*free);
                    *free -= steps;
                }
                let allocation = class.attempt_allocation();
                *planned = planned.plus(allocation.times(steps.div_ceil(per_process)));
                trials.leasable += steps;
            }
        }
    }

    fn unavailable_workers(&self, class: ClassNo) -> UnavailableWorkers {
        let mut unavailable = UnavailableWorkers::default();
        let namespace = &self.placer.classes[class].namespace;
        // The workers of a group differ only in their load, so one of them stands for all.
        for group in self.placer.workers.groups() {
            let Some(&worker_no) = group.first() else {
                continue;
            };
            let worker = self.workers.get(worker_no);
            if !worker.namespaces.contains(namespace) {
                continue;
            }

            let count = match unschedulable_reason(self, worker_no, class) {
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
                | UnschedulableReason::AwaitsPeers
                | UnschedulableReason::Avoided { .. }
                | UnschedulableReason::Excluded(_)
                | UnschedulableReason::Schedulable => &mut unavailable.busy,
            };
            *count += group.len() as u32;
        }
        unavailable
    }
}
