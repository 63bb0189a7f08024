//! Timers in log time, ordered by deadline: backoffs and time limits.
//!
//! Log time is elapsed time as the Raft log records it, so every replica fires a timer in the same
//! entry. A timer is identified by its row, which is reused once it fires or is removed.

use dagmar_state_types::cow_table::{Column, Freeze};
use dagmar_types::collections::SortedSet;
use dagmar_types::ids::RunNo;
use dagmar_types::time::LogTime;

use super::node::NONE;

#[derive(Clone, Debug)]
pub struct Timers {
    pub rows: Column<TimerRow, 256>,
    /// The head of the linked list of free rows, or [`NONE`].
    pub(crate) first_free: u32,
    /// The number of timers that were ever set.
    pub(crate) sequence: u64,
    /// Derived from the rows: the timers in the order in which they fire.
    pub(crate) order: SortedSet<TimerKey>,
}

/// Sorts by deadline, then by when the timer was set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TimerKey {
    deadline: LogTime,
    sequence: u64,
    index: u32,
}

#[derive(Clone, Debug)]
pub struct TimerRow {
    pub deadline: LogTime,
    /// Numbers the timers in the order in which they were set. A free row uses this field for the
    /// index of the next free row instead.
    pub(crate) sequence: u64,
    /// None in a free row.
    pub event: Option<TimerEvent>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimerEvent {
    /// The next attempt at a node may start.
    Backoff {
        run: RunNo,
        node: u32,
    },
    RunTimeLimit {
        run: RunNo,
    },
    /// A wait is over, or has timed out.
    Wait {
        run: RunNo,
        node: u32,
    },
    /// The time limit of a finalizer of a stopped run has expired.
    FinalizerTimeLimit {
        run: RunNo,
        node: u32,
    },
}

impl TimerEvent {
    pub fn run(self) -> RunNo {
        let (TimerEvent::Backoff { run, .. }
        | TimerEvent::Wait { run, .. }
        | TimerEvent::RunTimeLimit { run }
        | TimerEvent::FinalizerTimeLimit { run, .. }) = self;
        run
    }
}

impl TimerRow {
    fn key(&self, index: u32) -> TimerKey {
        TimerKey {
            deadline: self.deadline,
            sequence: self.sequence,
            index,
        }
    }
}

impl Freeze for TimerRow {}

impl Default for Timers {
    fn default() -> Self {
        Timers {
            rows: Column::default(),
            first_free: NONE,
            sequence: 0,
            order: SortedSet::new(),
        }
    }
}

impl Timers {
    pub fn set(&mut self, deadline: LogTime, event: TimerEvent) -> u32 {
        self.sequence += 1;
        let row = TimerRow {
            deadline,
            sequence: self.sequence,
            event: Some(event),
        };
        let index = match self.first_free {
            NONE => self.rows.push(row),
            index => {
                let free_row = self.rows.get_mut(index);
                self.first_free = free_row.sequence as u32;
                *free_row = row;
                index
            }
        };
        self.order.insert(self.rows.get(index).key(index));
        index
    }

    pub fn remove(&mut self, index: u32) {
        let row = self.rows.get_mut(index);
        self.order.remove(&row.key(index));
        *row = TimerRow {
            deadline: LogTime::default(),
            sequence: u64::from(self.first_free),
            event: None,
        };
        self.first_free = index;
    }

    pub fn retain(&mut self, keep: impl Fn(TimerEvent) -> bool) {
        for index in 0..self.rows.len() as u32 {
            if self.rows.get(index).event.is_some_and(|event| !keep(event)) {
                self.remove(index);
            }
        }
    }

    /// Takes the earliest timer that is due at `now`.
    pub fn pop(&mut self, now: LogTime) -> Option<TimerEvent> {
        let &TimerKey {
            deadline, index, ..
        } = self.order.first()?;
        if deadline > now {
            return None;
        }
        let event = self.rows.get(index).event;
        self.remove(index);
        event
    }

    pub fn earliest(&self) -> Option<LogTime> {
        self.order.first().map(|key| key.deadline)
    }

    /// Returns a copy for a snapshot, without the derived order.
    pub fn freeze(&mut self) -> Self {
        Timers {
            rows: self.rows.freeze(),
            first_free: self.first_free,
            sequence: self.sequence,
            order: SortedSet::new(),
        }
    }

    /// Rebuilds what is derived from the rows.
    pub fn rebuild_indexes(&mut self) {
        self.order = (0..)
            .zip(self.rows.iter())
            .filter(|(_, row)| row.event.is_some())
            .map(|(index, row)| row.key(index))
            .collect();
    }

    pub fn is_order_consistent(&self) -> bool {
        let mut derived = self.clone();
        derived.rebuild_indexes();
        derived.order == self.order
    }
}
