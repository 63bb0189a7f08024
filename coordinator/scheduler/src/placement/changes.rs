//! Brings the scheduler up to date with the runs, workers and pools that have changed.
//!
//! Commands only note what they have touched. The scheduler visits those things before a round and
//! after each grant, so its work depends on what has changed, and not on the size of the cluster.
//!
//! Each class lists the runs that have ready trials for it, sorted so that the run with the fewest
//! leases goes first. Runs of backfills come after all others.

use dagmar_interpreter::state::class::ClassNo;
use dagmar_interpreter::state::run::RunRow;
use dagmar_types::collections::map::Entry;

use super::WaitingRun;
use super::class::{ListedQueue, WaitStatus};
use super::class_index::ClassIndex;
use super::interning::ClassDirectory;
use super::worker_index::WorkerIndex;
use crate::state::SchedulerState;

/// A run with at most this many classes is always listed under its exact number of leases.
/// Changing this or the next constant needs a new rule level.
const EXACTLY_LISTED_CLASSES_MAX: usize = 16;
/// For other runs, the listed number may be off by one part in this many.
const LISTING_TOLERANCE: u32 = 8;

impl SchedulerState {
    /// Updates the scheduler's indexes with everything that the current log entry has changed so
    /// far.
    pub(super) fn catch_up(&mut self) {
        for index in 0..self.touched.len() {
            self.requeue_run(self.touched[index]);
        }
        self.touched.clear();
        self.placer.expire_slots(self.time);

        // After a restore, exclusive steps wait for the processes of the old cluster.
        let withholds_exclusive = self.lost_processes.unknown_until.is_some();
        if self.placer.withholds_exclusive != withholds_exclusive {
            self.placer.withholds_exclusive = withholds_exclusive;
            let waiting: Vec<ClassNo> = self.placer.waiting_classes().collect();
            self.placer.changed_classes.extend(waiting);
        }
        self.review_changes();
    }

    pub(super) fn review_changes(&mut self) {
        while let Some(class) = self.placer.changed_classes.pop_first() {
            self.review_class(class);
        }
        self.review_changed_workers();
    }

    /// Recomputes whether a class may compete for workers, and updates its reservations and
    /// indexes.
    fn review_class(&mut self, class_no: ClassNo) {
        let is_withheld = self.is_withheld(class_no);
        let class = &mut self.placer.classes[class_no];
        if is_withheld {
            class.status = WaitStatus::Withheld;
        } else if class.status == WaitStatus::Withheld {
            class.status = WaitStatus::Unsearched;
            // Waiting for a pool or an exclusive process is not starvation, so that time does not
            // count towards a reservation.
            class.blocked_since = self.time;
        }
        if class.leases_per_process() > 1 && !is_withheld {
            self.placer.classes_to_fill.insert(class_no);
        }
        self.end_surplus_reservations(class_no);
        self.index_class(class_no);
    }

    /// Updates the index of workers. A command must call this before it searches that index.
    pub(crate) fn review_changed_workers(&mut self) {
        while let Some(worker) = self.workers.changed_for_scheduler.pop_first() {
            // The index is moved out only for the borrow checker.
            let mut index = std::mem::take(&mut self.placer.workers);
            let has_new_profile = index.update(self, worker);
            self.placer.workers = index;
            if has_new_profile {
                self.unreserve_worker(worker);
                self.unpark_for(worker);
            }
        }
    }

    /// Updates the place of a run among the waiting runs of each of its classes. The `key` of a
    /// queue is the sort key under which the class lists the run, or None if it is not listed.
    pub(super) fn requeue_run(&mut self, run_index: u32) {
        self.review_backpressure(run_index);
        let run = self.runs.get_mut(run_index);
        run.on_reviewed();
        let number = run.number;
        let leases = listing_key(run);
        let may_run = run.is_live() && run.may_start();
        let listing = |leases| WaitingRun {
            leases,
            run: number,
            run_index,
        };

        if run.queues.listed_key() != may_run.then_some(leases) {
            run.queues.note_new_key();
        }
        while let Some(index) = run.queues.next_to_review() {
            self.census.queues.note_change(run_index, index);
            let key = (may_run && run.queues[index].has_startable()).then_some(leases);
            let old_key = run.queues.relist(index, key);
            if key.is_none() && old_key.is_none() {
                continue;
            }

            let queue = &run.queues[index];
            let class = &mut self.placer.classes[queue.class];
            match old_key {
                Some(leases) => {
                    class.waiting.remove(&listing(leases));
                }
                None => class.note_new_run(self.time),
            }
            class.waiting.extend(key.map(listing));
            class.set_ready(run_index, queue.listed_len());
            self.placer.changed_classes.insert(queue.class);
        }
    }

    /// Makes the queues of a run known to their classes. Call it whenever a run gets new queues.
    pub(crate) fn add_to_classes(&mut self, run_index: u32) {
        let run = self.runs.get(run_index);
        for (index, queue) in run.queues.iter().enumerate() {
            let class = &mut self.placer.classes[queue.class];
            let Entry::Vacant(entry) = class.queues.entry(run_index) else {
                continue;
            };
            entry.insert(ListedQueue { index, ready: 0 });
            self.placer.directory.update_use(queue.class, class);

            // Only a queue from a snapshot is listed already.
            if let Some(leases) = queue.key {
                class.waiting.insert(WaitingRun {
                    leases,
                    run: run.number,
                    run_index,
                });
                class.set_ready(run_index, queue.len);
            }
        }
    }

    /// Removes the run from every scheduling class.
    pub(crate) fn remove_from_classes(&mut self, run_index: u32) {
        let run = self.runs.get_mut(run_index);
        let mut left = Vec::new();
        for index in 0..run.queues.len() {
            let old_key = run.queues.relist(index, None);
            let queue = &run.queues[index];
            self.census.queues.note_change(run_index, index);
            let class = &mut self.placer.classes[queue.class];
            if let Some(leases) = old_key {
                class.waiting.remove(&WaitingRun {
                    leases,
                    run: run.number,
                    run_index,
                });
                left.push(queue.class);
            }
            class.set_ready(run_index, 0);
            class.queues.remove(&run_index);
            self.placer.directory.update_use(queue.class, class);
        }

        // This cannot wait for the round, because a later command may replace an unused class.
        for class in left {
            self.review_class(class);
        }
    }

    /// Derives all that a snapshot leaves out of the scheduler.
    pub(crate) fn rebuild_placement(&mut self) {
        let run_indexes: Vec<u32> = self
            .runs
            .unarchived()
            .map(|(run_index, _)| run_index)
            .collect();
        for run_index in run_indexes {
            self.add_to_classes(run_index);
        }
        for (worker, row) in self.workers.iter() {
            self.placer.waiting_leases.extend(&row.waiting);
            for reservation in row.reserved_for.values() {
                self.placer.list_reservation(worker, *reservation);
            }
        }

        self.placer.pools.releases = self.placer.pools.list_releases();
        self.placer.open_processes = self.list_open_processes();
        self.placer.awaiting_process = self.list_awaiting_process();
        self.placer.directory = ClassDirectory::build(&self.placer.classes);
        self.placer.waiting = ClassIndex::build(self);
        self.placer.workers = WorkerIndex::build(self);
        self.workers.changed_for_scheduler.clear();
    }

    /// The name of an index that differs from what a restore would derive.
    pub(crate) fn stale_placement_index(&self) -> Option<&'static str> {
        let placer = &self.placer;
        if placer.workers != WorkerIndex::build(self) {
            Some("workers")
        } else if placer.waiting != ClassIndex::build(self) {
            Some("waiting classes")
        } else if placer.directory != ClassDirectory::build(&placer.classes) {
            Some("classes by requirements")
        } else if placer.pools.releases != placer.pools.list_releases() {
            Some("slots of lost trials")
        } else if placer.open_processes != self.list_open_processes() {
            Some("shared processes with room")
        } else if placer.awaiting_process != self.list_awaiting_process() {
            Some("leases that wait for a process")
        } else {
            None
        }
    }
}

/// The sort key under which the classes of this run list it.
///
/// A new key has to be entered in every class in which the run waits. A run with many classes
/// therefore keeps its key while that is nearly right.
pub(crate) fn listing_key(run: &RunRow) -> u32 {
    let exact = run.serving_key();
    if run.queues.len() <= EXACTLY_LISTED_CLASSES_MAX {
        return exact;
    }
    match run.queues.listed_key() {
        // However few leases a run has, replacing one that has ended must not change its key.
        Some(listed) if listed + 1 == exact => listed,
        Some(listed) if listed.abs_diff(exact) <= run.leases / LISTING_TOLERANCE => listed,
        _ => exact,
    }
}
