//! The queues in which the ready steps of a run wait for a worker.
//!
//! A run has one queue for each scheduling class, which is a set of tasks with equal requirements.
//! There may be thousands, of which a step changes one or two. So changes are noted here, and the
//! scheduler reviews only those queues.

use std::ops::Deref;

use dagmar_types::collections::SortedSet;

use super::class::ClassNo;
use super::node::{NONE, from_link};

/// Ready nodes of one run and one class, first come first served.
#[derive(Clone, Debug)]
pub struct ReadyQueue {
    pub class: ClassNo,
    /// The first and the last node of a linked list. Use `first_row` and `last_row` to read them.
    pub(crate) head: u32,
    pub(crate) tail: u32,
    pub len: u32,
    /// The `RunRow::listing_key` under which the class lists this run as waiting; None if it does
    /// not list it. While an entry is applied, the run's current key may differ.
    pub key: Option<u32>,
    /// The queue for this class's isolated trials, once one was needed.
    pub(crate) isolated: Option<u32>,
    /// The live leases of this run and class whose processes wait for other steps.
    pub waiting_leases: u32,
    /// Whether those are so many that no trial of this queue may start.
    pub is_held: bool,
    pub backpressure: Backpressure,
}

/// Whether the trials of a queue wait for the streams that they feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backpressure {
    /// They feed no stream that is behind.
    Off,
    /// A stream is behind, so they do not start.
    Holding,
    /// A stream is behind, but none of its items could start, so waiting would not help it.
    Lifted,
}

/// All queues of a run. The two sets hold positions in `all`, and are not stored in snapshots.
#[derive(Clone, Debug, Default)]
pub struct ReadyQueues {
    pub(super) all: Vec<ReadyQueue>,
    /// The queues that had startable trials at the last review. They all have the same key.
    filled: SortedSet<usize>,
    /// The queues that the scheduler has yet to review. There are none between entries.
    changed: SortedSet<usize>,
}

impl ReadyQueue {
    pub fn new(class: ClassNo) -> Self {
        ReadyQueue {
            class,
            head: NONE,
            tail: NONE,
            len: 0,
            key: None,
            isolated: None,
            waiting_leases: 0,
            is_held: false,
            backpressure: Backpressure::Off,
        }
    }

    #[inline]
    pub fn has_startable(&self) -> bool {
        self.len > 0 && !self.is_held && self.backpressure != Backpressure::Holding
    }

    /// The number of trials with which the queue waits in its class.
    #[inline]
    pub fn listed_len(&self) -> u32 {
        if self.key.is_some() { self.len } else { 0 }
    }

    #[inline]
    pub fn first_row(&self) -> Option<u32> {
        from_link(self.head)
    }

    pub fn last_row(&self) -> Option<u32> {
        from_link(self.tail)
    }
}

impl ReadyQueues {
    pub fn restored(all: Vec<ReadyQueue>) -> Self {
        ReadyQueues {
            filled: (0..all.len())
                .filter(|index| all[*index].has_startable())
                .collect(),
            changed: SortedSet::new(),
            all,
        }
    }

    /// Adds an empty queue at the end.
    #[inline]
    pub fn add(&mut self, class: ClassNo) {
        self.all.push(ReadyQueue::new(class));
    }

    /// Gives the queue of `class` one for its isolated trials. Returns false if it has one already.
    pub fn add_isolated(&mut self, class: ClassNo, isolated: ClassNo) -> bool {
        let index = self.all.len() as u32;
        let queue = self.all.iter_mut().find(|queue| queue.class == class);
        let Some(queue) = queue.filter(|queue| queue.isolated.is_none()) else {
            return false;
        };
        queue.isolated = Some(index);
        self.add(isolated);
        true
    }

    /// Holds a queue while at least `limit` of its leases wait for other steps.
    pub fn count_waiting_leases(&mut self, index: usize, change: i32, limit: Option<u64>) {
        let queue = &mut self.all[index];
        queue.waiting_leases = queue.waiting_leases.strict_add_signed(change);
        queue.is_held = limit.is_some_and(|limit| u64::from(queue.waiting_leases) >= limit);
        self.note_change(index);
    }

    pub fn apply_backpressure(&mut self, index: usize, backpressure: Backpressure) {
        self.all[index].backpressure = backpressure;
        self.note_change(index);
    }

    /// Records the key under which its class lists a queue from now on, and returns the old one.
    #[inline]
    pub fn relist(&mut self, index: usize, key: Option<u32>) -> Option<u32> {
        std::mem::replace(&mut self.all[index].key, key)
    }

    /// The key under which the classes list the run; None if no class lists it.
    #[inline]
    pub fn listed_key(&self) -> Option<u32> {
        self.all[*self.filled.first()?].key
    }

    #[inline]
    pub fn note_change(&mut self, index: usize) {
        self.changed.insert(index);
    }

    /// Notes that every queue with trials needs a new key.
    #[inline]
    pub fn note_new_key(&mut self) {
        self.changed.extend(&self.filled);
    }

    /// Returns the position of a changed queue, which then counts as reviewed.
    #[inline]
    pub fn next_to_review(&mut self) -> Option<usize> {
        let index = self.changed.pop_first()?;
        if self.all[index].has_startable() {
            self.filled.insert(index);
        } else {
            self.filled.remove(&index);
        }
        Some(index)
    }

    pub fn is_reviewed(&self) -> bool {
        self.changed.is_empty() && self.filled == Self::restored(self.all.clone()).filled
    }
}

impl Deref for ReadyQueues {
    type Target = [ReadyQueue];

    #[inline]
    fn deref(&self) -> &[ReadyQueue] {
        &self.all
    }
}
