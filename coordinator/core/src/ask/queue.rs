//! The cluster-wide queue: steps that wait for a worker, grouped by their requirements.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use dagmar_common::graph::Placement;
use dagmar_common::ids::Fence;
use dagmar_common::time::Span;

use super::why::{UnschedulableReason, lack};
use crate::state::State;
use crate::state::lease::LeaseRow;
use crate::state::run::RunRow;
use crate::state::worker::Readiness;

/// Steps with equal requirements that would start immediately if there were enough workers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Demand {
    pub cpu_millis: u32,
    /// The priority is ignored here, and is 0.
    pub placement: Placement,
    pub steps: u64,
    /// The longest time limit among them; None if a step has none.
    pub time_limit: Option<Span>,
    /// Why no worker takes these steps now.
    pub workers: Passed,
}

/// Numbers of unavailable workers, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Passed {
    /// Workers that take these steps once they have capacity.
    pub busy: u32,
    /// Workers that are too small even when idle.
    pub too_small: u32,
    /// Workers that lack a label.
    pub unlabelled: u32,
    pub draining: u32,
    pub away: u32,
    pub unhealthy: u32,
}

impl State {
    /// The steps that wait for workers, by requirement; the kind with the most steps comes first.
    pub fn demand(&self) -> Vec<Demand> {
        self.demand_by(false)
    }

    /// Like [`State::demand`]; with `by_time_limit`, different time limits are counted separately.
    pub fn demand_by(&self, by_time_limit: bool) -> Vec<Demand> {
        let mut kinds: BTreeMap<(u32, Placement, Option<Span>), Demand> = BTreeMap::new();
        for ((slot, index), steps) in self.waiting() {
            let run = self.runs.get(slot);
            let number = run.queues[index].class;
            let class = &self.schedule.classes[number as usize];
            let time_limit = time_limit(run, index);
            let placement = class.placement.clone().with_lifetime(None);
            let placement = Placement { priority: 0, ..placement };
            let key = (class.need(), placement, time_limit.filter(|_| by_time_limit));
            let kind = kinds.entry(key).or_insert_with_key(|key| Demand {
                cpu_millis: key.0,
                placement: key.1.clone(),
                steps: 0,
                time_limit,
                workers: self.passed(number),
            });
            kind.steps += steps;
            kind.time_limit = kind.time_limit.zip(time_limit).map(|(one, two)| one.max(two));
        }
        let mut kinds: Vec<Demand> = kinds.into_values().collect();
        kinds.sort_by_key(|kind| Reverse(kind.steps));
        kinds
    }

    /// The number of waiting trials in each queue, by run slot and queue index.
    fn waiting(&self) -> BTreeMap<(u32, usize), u64> {
        let mut waiting = BTreeMap::new();
        let mut mutexes = BTreeSet::new();
        for (slot, run) in self.runs.live() {
            // Queues of a stopping run have no key.
            let queues = run.queues.iter().enumerate().filter(|(_, queue)| queue.key.is_some());
            for (index, queue) in queues {
                let steps = match self.schedule.classes[queue.class as usize].mutex {
                    0 => u64::from(queue.length),
                    _ if !self.schedule.is_free(queue.class, self.log_time()) => 0,
                    // Only one trial at a time can hold it.
                    mutex => u64::from(mutexes.insert(mutex)),
                };
                if steps > 0 {
                    waiting.insert((slot, index), steps);
                }
            }
        }
        // Leases that were granted ahead wait on a busy worker.
        for worker in &self.workers.rows {
            let next = |lease: &&LeaseRow| self.leases.live(Fence(lease.next));
            for lease in std::iter::successors(self.leases.live(Fence(worker.ahead)), next) {
                let queues = &self.runs.get(lease.slot).queues;
                if let Some(index) = queues.iter().position(|queue| queue.class == lease.class) {
                    *waiting.entry((lease.slot, index)).or_default() += 1;
                }
            }
        }
        waiting
    }

    fn passed(&self, class: u32) -> Passed {
        let mut passed = Passed::default();
        for worker in &self.workers.rows {
            if worker.readiness == Readiness::Removed {
                continue;
            }
            let count = match lack(self, worker, class) {
                UnschedulableReason::Suspended { .. } | UnschedulableReason::Lost => {
                    &mut passed.away
                }
                // A worker at the end of its lifetime offers nothing any more.
                _ if worker.cpu_millis == 0 => &mut passed.draining,
                UnschedulableReason::Draining | UnschedulableReason::Leaves { .. } => {
                    &mut passed.draining
                }
                UnschedulableReason::TooSmall { .. } | UnschedulableReason::TooLittle { .. } => {
                    &mut passed.too_small
                }
                UnschedulableReason::Unhealthy { .. } => &mut passed.unhealthy,
                UnschedulableReason::OtherLabel { .. } => &mut passed.unlabelled,
                UnschedulableReason::Busy { .. }
                | UnschedulableReason::Taken { .. }
                | UnschedulableReason::Reserved
                | UnschedulableReason::Avoided { .. }
                | UnschedulableReason::Nothing => &mut passed.busy,
            };
            *count += 1;
        }
        passed
    }
}

/// The longest time limit of the tasks of a queue; None if one has none.
fn time_limit(run: &RunRow, queue: usize) -> Option<Span> {
    // Isolated trials have their own queue, but tasks refer to the regular one.
    let usual = run.queues.iter().position(|usual| usual.alone == Some(queue as u32));
    let usual = usual.unwrap_or(queue) as u32;
    let tasks = run.queue_of.iter().zip(&run.graph.graph.tasks);
    let mut limits = tasks.filter(|(index, _)| **index == usual).map(|(_, task)| task.time_limit);
    limits.try_fold(Span(0), |longest, limit| Some(longest.max(limit?)))
}
