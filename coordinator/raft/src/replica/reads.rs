//! Linearizable reads (ReadIndex). Each has a unique context and is released once its index is
//! applied.
//!
//! A read writes nothing to the log. The leader notes its commit index and confirms with a quorum
//! that it still leads. `context` is an opaque tag that raft-rs returns with the confirmation.

use dagmar_types::collections::SortedMap;
use dagmar_types::ids::LogIndex;

use crate::replica::config::ELECTION_TICKS;

/// The maximum number of pending reads; further ones are dropped, and their clients retry.
const READS_WAITING_MAX: usize = 4_096;

/// One read attempt. A retry gets a new id: a reused context could be confirmed by the response to
/// the first attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReadId(u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompletedRead {
    pub id: ReadId,
    pub result: ReadResult,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadResult {
    /// Everything up to `index` is applied, including all that was committed when the read was
    /// requested.
    Released { index: LogIndex },
    /// There was no leader, the leader changed, or the answer was lost: try again.
    Dropped,
}

#[derive(Clone, Copy, Debug)]
enum ReadState {
    /// The read waits for a quorum, for this many ticks so far.
    Unconfirmed {
        ticks: u64,
    },
    Confirmed {
        index: LogIndex,
    },
}

#[derive(Debug)]
pub(crate) struct ReadTracker {
    boot_nonce: u64,
    replica: u64,
    last_id: u64,
    waiting: SortedMap<ReadId, ReadState>,
    dropped: Vec<ReadId>,
}

impl ReadTracker {
    pub(crate) fn new(replica: u64, boot_nonce: u64) -> Self {
        ReadTracker {
            boot_nonce,
            replica,
            last_id: 0,
            waiting: SortedMap::new(),
            dropped: Vec::new(),
        }
    }

    /// Registers a read, and returns its id and its context. If too many reads are pending, the read
    /// is dropped at once and has no context.
    pub(crate) fn register(&mut self) -> (ReadId, Option<Vec<u8>>) {
        self.last_id += 1;
        let id = ReadId(self.last_id);
        if self.waiting.len() >= READS_WAITING_MAX {
            self.dropped.push(id);
            return (id, None);
        }
        self.waiting.insert(id, ReadState::Unconfirmed { ticks: 0 });
        (id, Some(self.context_of(id)))
    }

    fn context_of(&self, id: ReadId) -> Vec<u8> {
        [self.replica, self.boot_nonce, id.0]
            .map(u64::to_le_bytes)
            .concat()
    }

    /// The inverse of `context_of`. None for a context of another replica or an earlier process.
    fn id_in(&self, context: &[u8]) -> Option<ReadId> {
        let (&[replica, boot_nonce, id, ..], _) = context.as_chunks::<8>() else {
            return None;
        };
        let is_own = u64::from_le_bytes(replica) == self.replica
            && u64::from_le_bytes(boot_nonce) == self.boot_nonce;
        is_own.then_some(ReadId(u64::from_le_bytes(id)))
    }

    pub(crate) fn drop_read(&mut self, id: ReadId) {
        if self.waiting.remove(&id).is_some() {
            self.dropped.push(id);
        }
    }

    /// Drops reads that no quorum confirmed yet. The index of a confirmed one holds under any
    /// leader.
    pub(crate) fn drop_unconfirmed(&mut self) {
        self.drop_where(|waiting| matches!(waiting, ReadState::Unconfirmed { .. }));
    }

    pub(crate) fn tick(&mut self) {
        for waiting in self.waiting.values_mut() {
            if let ReadState::Unconfirmed { ticks } = waiting {
                *ticks += 1;
            }
        }
        self.drop_where(
            |waiting| matches!(waiting, ReadState::Unconfirmed { ticks } if *ticks > ELECTION_TICKS),
        );
    }

    /// Takes raft's confirmation of a read. Contexts of earlier processes and of dropped reads
    /// match nothing.
    pub(crate) fn confirm(&mut self, context: &[u8], index: u64) {
        let Some(id) = self.id_in(context) else {
            return;
        };
        let Some(waiting) = self.waiting.get_mut(&id) else {
            return;
        };
        *waiting = ReadState::Confirmed {
            index: LogIndex(index),
        };
    }

    pub(crate) fn take_completed(&mut self, applied: LogIndex) -> Vec<CompletedRead> {
        let dropped = self.dropped.drain(..).map(|id| CompletedRead {
            id,
            result: ReadResult::Dropped,
        });
        let mut completed: Vec<_> = dropped.collect();
        for (&id, &state) in &self.waiting {
            if let ReadState::Confirmed { index } = state
                && index <= applied
            {
                completed.push(CompletedRead {
                    id,
                    result: ReadResult::Released { index },
                });
            }
        }
        for read in &completed {
            self.waiting.remove(&read.id);
        }
        completed
    }

    fn drop_where(&mut self, condition: impl Fn(&ReadState) -> bool) {
        self.waiting.retain(|id, state| {
            let is_dropped = condition(state);
            if is_dropped {
                self.dropped.push(*id);
            }
            !is_dropped
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn register(reads: &mut ReadTracker) -> (ReadId, Vec<u8>) {
        let (id, context) = reads.register();
        (id, context.unwrap())
    }

    fn released(id: ReadId, index: u64) -> Vec<CompletedRead> {
        vec![CompletedRead {
            id,
            result: ReadResult::Released {
                index: LogIndex(index),
            },
        }]
    }

    #[test]
    fn a_read_is_released_when_its_index_is_applied_and_not_before() {
        let mut reads = ReadTracker::new(1, 7);
        let (id, context) = register(&mut reads);
        reads.confirm(&context, 5);
        assert_eq!(reads.take_completed(LogIndex(4)), []);
        assert_eq!(reads.take_completed(LogIndex(5)), released(id, 5));
        assert_eq!(reads.take_completed(LogIndex(6)), []);
    }

    #[test]
    fn each_read_has_a_context_that_is_unique_across_restarts() {
        let mut previous = ReadTracker::new(1, 7);
        let mut current = ReadTracker::new(1, 8);
        let (_, old) = register(&mut previous);
        let (_, first) = register(&mut current);
        let (_, second) = register(&mut current);
        assert!(old != first && first != second && old != second);
        current.confirm(&old, 1);
        assert_eq!(current.take_completed(LogIndex(9)), []);
    }

    #[test]
    fn unconfirmed_reads_are_dropped_on_leader_change_or_timeout() {
        let mut reads = ReadTracker::new(1, 7);
        let (confirmed, context) = register(&mut reads);
        let (unconfirmed, _) = register(&mut reads);
        reads.confirm(&context, 5);
        reads.drop_unconfirmed();
        let dropped = |id| CompletedRead {
            id,
            result: ReadResult::Dropped,
        };
        assert_eq!(reads.take_completed(LogIndex(0)), [dropped(unconfirmed)]);

        let (old, _) = register(&mut reads);
        for _ in 0..=ELECTION_TICKS {
            reads.tick();
        }
        assert_eq!(reads.take_completed(LogIndex(0)), [dropped(old)]);
        assert_eq!(reads.take_completed(LogIndex(5)), released(confirmed, 5));
    }
}
