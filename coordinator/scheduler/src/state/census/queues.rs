//! Counts the trials that wait for a worker, and the ended runs that wait to be archived.
//!
//! Trials are counted by scheduling class, which is a set of tasks with equal requirements. Each run
//! has its own queue for each class, and this module sums those queues over all runs.

use dagmar_interpreter::state::class::ClassNo;
use dagmar_interpreter::state::lease::LeaseRow;
use dagmar_interpreter::state::run::RunRow;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::Fence;
use dagmar_types::time::WallTime;

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct QueueCensus {
    /// Only the classes that have waiting trials.
    pub(crate) classes: SortedMap<ClassNo, ClassQueue>,
    /// The runs that have ended and are not archived, as their end time and their index.
    pub(crate) ended_runs: SortedSet<(WallTime, u32)>,
    /// The end times in `ended_runs`, by the index of the run.
    counted_ends: SortedMap<u32, WallTime>,
    /// Empty queues are left out.
    counted_queues: SortedMap<QueueId, CountedQueue>,
    /// The queues that have to be counted again. There are none between entries.
    changed_queues: SortedSet<QueueId>,
    counted_prefetches: SortedMap<Fence, ClassNo>,
}

/// The waiting trials of one class, in all runs.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ClassQueue {
    /// Trials that are ready and have no lease.
    pub(crate) ready: u64,
    /// The part of `ready` whose runs may start steps. A paused run may not, for example.
    pub(crate) startable: u64,
    /// Trials that have a lease, and wait on their worker for a free CPU or a resident process.
    pub(crate) prefetched: u64,
    heads: SortedSet<QueueHead>,
}

/// The first startable trial in the queue of one run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct QueueHead {
    /// Its position in the order in which trials became ready.
    sequence: u64,
    run_index: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct QueueId {
    run_index: u32,
    /// The position among the queues of the run.
    index: usize,
}

/// A queue as it was last counted.
#[derive(Debug, PartialEq, Eq)]
struct CountedQueue {
    class: ClassNo,
    len: u64,
    /// None if the run may not start steps.
    head: Option<QueueHead>,
}

impl QueueCensus {
    /// Records whether the run that now has this index, if any, has ended.
    pub fn recount_run(&mut self, run_index: u32, run: Option<&RunRow>) {
        if let Some(at) = self.counted_ends.remove(&run_index) {
            self.ended_runs.remove(&(at, run_index));
        }
        if let Some(run) = run.filter(|run| !run.is_live()) {
            let at = run.ended.unwrap_or(run.submitted);
            self.counted_ends.insert(run_index, at);
            self.ended_runs.insert((at, run_index));
        }
    }

    pub fn note_change(&mut self, run_index: u32, index: usize) {
        self.changed_queues.insert(QueueId { run_index, index });
    }

    /// Counts the queues that have changed. `run_in` finds the run that now has an index.
    pub fn recount_changed_queues<'a>(&mut self, run_in: impl Fn(u32) -> Option<&'a RunRow>) {
        while let Some(id) = self.changed_queues.pop_first() {
            if let Some(old) = self.counted_queues.remove(&id) {
                self.change_class(old.class, |class| class.subtract(&old));
            }
            if let Some(new) = run_in(id.run_index).and_then(|run| CountedQueue::of(id, run)) {
                self.change_class(new.class, |class| class.include(&new));
                self.counted_queues.insert(id, new);
            }
        }
    }

    /// Counts a lease that may have changed. One that has ended has no row.
    pub fn recount_lease(&mut self, fence: Fence, lease: Option<&LeaseRow>) {
        let prefetched_class = lease
            .filter(|lease| lease.is_live && lease.is_prefetched())
            .map(|lease| lease.class);
        let counted_class = match prefetched_class {
            Some(class) => self.counted_prefetches.insert(fence, class),
            None => self.counted_prefetches.remove(&fence),
        };
        if counted_class == prefetched_class {
            return;
        }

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

impl CountedQueue {
    fn of(id: QueueId, run: &RunRow) -> Option<Self> {
        let queue = run.queues.get(id.index)?;
        let head = QueueHead {
            sequence: run.nodes.get(queue.first_row()?).ready_sequence(),
            run_index: id.run_index,
        };
        Some(CountedQueue {
            class: queue.class,
            len: queue.len.into(),
            // A queue has a key only while its run may start steps.
            head: queue.key.is_some().then_some(head),
        })
    }
}
