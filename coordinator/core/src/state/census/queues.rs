//! What is waiting: trials for a worker, and ended runs for their archive.
//!
//! Trials are counted by scheduling class, which is a set of tasks with equal requirements. Each run
//! has its own queue for each class, and this module sums those queues over all runs.

use std::collections::{BTreeMap, BTreeSet};

use dagmar_common::ids::Fence;
use dagmar_common::record::RunStatus;
use dagmar_common::time::WallTime;

use crate::placement::ClassNo;
use crate::state::lease::LeaseRow;
use crate::state::run::RunRow;

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct QueueCensus {
    /// Only the classes that have waiting trials.
    pub classes: BTreeMap<ClassNo, ClassQueue>,
    /// The runs that have ended and are not archived, as their end time and their slot.
    pub ended_runs: BTreeSet<(WallTime, u32)>,
    /// By slot. A run that adds to no count is left out.
    counted_runs: BTreeMap<u32, CountedRun>,
    counted_prefetches: BTreeMap<Fence, ClassNo>,
}

/// The waiting trials of one class, in all runs.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ClassQueue {
    /// Trials that are ready and have no lease.
    pub ready: u64,
    /// The part of `ready` whose runs may start steps. A paused run may not, for example.
    pub startable: u64,
    /// Trials that have a lease, and wait on their worker for a free CPU.
    pub prefetched: u64,
    heads: BTreeSet<QueueHead>,
}

/// The first startable trial in the queue of one run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct QueueHead {
    /// Its position in the order in which trials became ready.
    sequence: u64,
    run_slot: u32,
}

/// A run as it was last counted.
#[derive(Debug, PartialEq, Eq)]
enum CountedRun {
    Waiting(Vec<CountedQueue>),
    Ended(WallTime),
}

#[derive(Debug, PartialEq, Eq)]
struct CountedQueue {
    class: ClassNo,
    len: u64,
    /// None if the queue is empty, or the run may not start steps.
    head: Option<QueueHead>,
}

impl QueueCensus {
    /// Counts the run that is now in a slot, if any, in place of what was there before.
    pub fn recount_run(&mut self, slot: u32, run: Option<&RunRow>) {
        let before = self.counted_runs.remove(&slot);
        let after = run.and_then(|run| CountedRun::of(slot, run));
        if let Some(CountedRun::Ended(at)) = before {
            self.ended_runs.remove(&(at, slot));
        }
        if let Some(CountedRun::Ended(at)) = after {
            self.ended_runs.insert((at, slot));
        }

        let old = before.as_ref().map(CountedRun::queues).unwrap_or_default();
        let new = after.as_ref().map(CountedRun::queues).unwrap_or_default();
        for queue in differing(old, new) {
            self.change_class(queue.class, |class| class.subtract(queue));
        }
        for queue in differing(new, old) {
            self.change_class(queue.class, |class| class.include(queue));
        }
        self.counted_runs
            .extend(after.map(|counted| (slot, counted)));
    }

    /// Counts a lease that may have changed. One that has ended has no row.
    pub fn recount_lease(&mut self, fence: Fence, lease: Option<&LeaseRow>) {
        let prefetched_class = lease
            .filter(|lease| lease.is_live && !lease.is_charged)
            .map(|lease| lease.class);
        let counted_class = match prefetched_class {
            Some(class) => self.counted_prefetches.insert(fence, class),
            None => self.counted_prefetches.remove(&fence),
        };

        if let Some(class) = prefetched_class {
            self.change_class(class, |queue| queue.prefetched += 1);
        }
        if let Some(class) = counted_class {
            self.change_class(class, |queue| queue.prefetched -= 1);
        }
    }

    fn change_class(&mut self, class: ClassNo, change: impl FnOnce(&mut ClassQueue)) {
        let queue = self.classes.entry(class).or_default();
        change(queue);
        if queue.ready == 0 && queue.prefetched == 0 {
            self.classes.remove(&class);
        }
    }
}

impl ClassQueue {
    /// The position of the oldest startable trial in the order in which trials became ready.
    pub fn oldest_sequence(&self) -> Option<u64> {
        self.heads.first().map(|head| head.sequence)
    }

    fn include(&mut self, queue: &CountedQueue) {
        self.ready += queue.len;
        if let Some(head) = queue.head {
            self.startable += queue.len;
            self.heads.insert(head);
        }
    }

    fn subtract(&mut self, queue: &CountedQueue) {
        self.ready -= queue.len;
        if let Some(head) = &queue.head {
            self.startable -= queue.len;
            self.heads.remove(head);
        }
    }
}

/// The queues that differ from the one at the same position in `others`. A run may have a thousand
/// queues, of which a step changes one or two.
fn differing<'a>(
    queues: &'a [CountedQueue],
    others: &[CountedQueue],
) -> impl Iterator<Item = &'a CountedQueue> {
    queues
        .iter()
        .enumerate()
        .filter(|(index, queue)| others.get(*index) != Some(queue))
        .map(|(_, queue)| queue)
}

impl CountedRun {
    fn queues(&self) -> &[CountedQueue] {
        match self {
            CountedRun::Waiting(queues) => queues,
            CountedRun::Ended(_) => &[],
        }
    }

    fn of(run_slot: u32, run: &RunRow) -> Option<Self> {
        if run.status != RunStatus::Running {
            return Some(CountedRun::Ended(run.ended.unwrap_or(run.submitted)));
        }

        let mut queues = Vec::new();
        for queue in &run.queues {
            // A queue has a key only while its run may start steps.
            let head = queue.key.and(queue.first_row()).map(|first_row| QueueHead {
                sequence: run.nodes.get(first_row).ready_sequence(),
                run_slot,
            });
            queues.push(CountedQueue {
                class: queue.class,
                len: queue.len.into(),
                head,
            });
        }
        let has_trials = queues.iter().any(|queue| queue.len > 0);
        has_trials.then_some(CountedRun::Waiting(queues))
    }
}
