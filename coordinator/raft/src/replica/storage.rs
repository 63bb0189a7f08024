//! Implements the [`Storage`] trait of raft-rs on an in-memory copy of the end of the log.
//!
//! Raft never reads the disk. [`LogTail`] holds all entries since the last snapshot, and some
//! earlier ones for lagging followers. A follower that needs older entries gets the snapshot
//! instead.

use std::cmp;
use std::collections::VecDeque;

use dagmar_types::ids::{LogIndex, ReplicaId};
use raft::eraftpb::{Entry, EntryType, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Storage, StorageError};

use crate::replica::durable::{EntryKind, HardState, LogEntry, RecoveredLog, SnapshotMeta};

/// Entries retained in memory behind the last snapshot, so that a briefly disconnected follower
/// needs no snapshot. A replica without followers retains none.
pub(crate) const TAIL_ENTRIES_MAX: u64 = 5_000;
/// The byte limit for the same entries; whichever limit is reached first applies.
pub(crate) const TAIL_BYTES_MAX: usize = 16 << 20;

/// The approximate size of an entry without its data.
const ENTRY_OVERHEAD_BYTES: usize = 24;

pub(crate) struct LogTail {
    /// The index and the term of the entry right before the first one in memory.
    base_index: u64,
    base_term: u64,
    entries: VecDeque<Entry>,
    snapshot: SnapshotMeta,
    /// The hard state that raft reads once, when it starts.
    initial: HardState,
}

impl LogTail {
    /// Builds the tail from [reconciled](RecoveredLog::reconciled) state.
    pub(crate) fn new(recovered: RecoveredLog) -> Self {
        let RecoveredLog {
            hard_state,
            base,
            entries,
        } = recovered;
        let mut tail = LogTail {
            base_index: base.index.0,
            base_term: base.term.0,
            entries: entries.iter().map(to_raft).collect(),
            snapshot: base,
            initial: hard_state,
        };

        // Raft needs the term of the entry before the first one. If the entries overlap the
        // snapshot, that term is not stored anywhere, so the first entry becomes the base.
        if tail
            .entries
            .front()
            .is_some_and(|first| first.index <= tail.base_index)
            && let Some(first) = tail.entries.pop_front()
        {
            tail.base_index = first.index;
            tail.base_term = first.term;
        }
        tail.compact();
        tail
    }

    /// Appends entries of a `Ready`, which replace the log from the first one's index on.
    pub(crate) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        let start = self.base_index;
        let end = self.last();
        assert!(
            start < first.index && first.index <= end + 1,
            "entry {} does not fit a log that holds ({start}, {end}]",
            first.index
        );
        self.entries.truncate((first.index - start - 1) as usize);
        self.entries.extend(entries.iter().cloned());
    }

    /// Replaces everything by a snapshot from the leader.
    pub(crate) fn install(&mut self, snapshot: SnapshotMeta) {
        self.entries.clear();
        self.base_index = snapshot.index.0;
        self.base_term = snapshot.term.0;
        self.snapshot = snapshot;
    }

    /// Removes entries that a durable snapshot of our own holds, except for a tail.
    pub(crate) fn on_snapshot_saved(&mut self, snapshot: SnapshotMeta) {
        if snapshot.index > self.snapshot.index {
            self.snapshot = snapshot;
            self.compact();
        }
    }

    pub(crate) fn first_in_memory(&self) -> LogIndex {
        LogIndex(self.base_index + 1)
    }

    /// Drops the entries that the snapshot covers, except for those that are retained for followers.
    fn compact(&mut self) {
        let covered = self.snapshot.index.0.saturating_sub(self.base_index) as usize;
        let retained = self.count_retained(covered);
        if let Some(last_dropped) = self.entries.drain(..covered - retained).next_back() {
            self.base_index = last_dropped.index;
            self.base_term = last_dropped.term;
        }
    }

    /// How many of the first `covered` entries stay in memory, counted from the newest of them.
    fn count_retained(&self, covered: usize) -> usize {
        let membership = &self.snapshot.membership;
        let has_followers = membership.voters.len() + membership.learners.len() > 1;
        if !has_followers {
            return 0;
        }

        let mut bytes = 0;
        let mut retained = 0;
        let newest_first = self.entries.iter().take(covered).rev();
        for entry in newest_first.take(TAIL_ENTRIES_MAX as usize) {
            bytes += entry.data.len() + ENTRY_OVERHEAD_BYTES;
            if bytes > TAIL_BYTES_MAX {
                break;
            }
            retained += 1;
        }
        retained
    }

    fn last(&self) -> u64 {
        self.base_index + self.entries.len() as u64
    }
}

impl Storage for LogTail {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let hard_state = raft::eraftpb::HardState {
            term: self.initial.term.0,
            vote: self.initial.vote.map_or(0, |id| id.0),
            commit: self.initial.commit.0,
            ..Default::default()
        };
        let conf_state = self.snapshot.membership.to_raft();
        Ok(RaftState {
            hard_state,
            conf_state,
        })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.base_index {
            return Err(Error::Store(StorageError::Compacted));
        }
        if high > self.last() + 1 {
            return Err(Error::Store(StorageError::Unavailable));
        }

        let offset = |index: u64| (index - self.base_index - 1) as usize;
        let mut budget = max_size.into().unwrap_or(u64::MAX) as usize;
        let mut entries = Vec::new();
        for entry in self.entries.range(offset(low)..offset(high)) {
            let size = entry.data.len() + ENTRY_OVERHEAD_BYTES;
            // The first entry is always returned, whatever its size, or replication would stop.
            if size > budget && !entries.is_empty() {
                break;
            }
            budget = budget.saturating_sub(size);
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        match index.cmp(&self.base_index) {
            cmp::Ordering::Less => Err(Error::Store(StorageError::Compacted)),
            cmp::Ordering::Equal => Ok(self.base_term),
            cmp::Ordering::Greater => self
                .entries
                .get((index - self.base_index - 1) as usize)
                .map(|entry| entry.term)
                .ok_or(Error::Store(StorageError::Unavailable)),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.base_index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    /// Returns only the metadata; the chunks are sent separately. A receiver that is not in the
    /// snapshot's membership would silently drop it every time, so it waits for a newer one.
    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let meta = &self.snapshot;
        if meta.index.0 < request_index || !meta.membership.contains(ReplicaId(to)) {
            return Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = meta.index.0;
        metadata.term = meta.term.0;
        metadata.set_conf_state(meta.membership.to_raft());
        Ok(snapshot)
    }
}

pub(crate) fn to_raft(entry: &LogEntry) -> Entry {
    let mut raw = Entry::default();
    raw.set_entry_type(match entry.kind {
        EntryKind::Data => EntryType::EntryNormal,
        EntryKind::MembershipChange => EntryType::EntryConfChange,
    });
    raw.index = entry.index.0;
    raw.term = entry.term.0;
    raw.data = entry.data.clone();
    raw
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use dagmar_types::ids::Term;

    use super::*;
    use crate::replica::membership::Membership;

    fn entries(from: u64, to: u64) -> Vec<LogEntry> {
        let entry = |index| LogEntry {
            index: LogIndex(index),
            term: Term(index / 10),
            kind: EntryKind::Data,
            data: Bytes::from(vec![0; 1_000]),
        };
        (from..=to).map(entry).collect()
    }

    fn meta(index: u64, voters: u64) -> SnapshotMeta {
        let membership = Membership {
            voters: (1..=voters).map(ReplicaId).collect(),
            learners: Vec::new(),
        };
        SnapshotMeta {
            index: LogIndex(index),
            term: Term(index / 10),
            membership,
        }
    }

    fn tail(base: u64, voters: u64, from: u64, to: u64) -> LogTail {
        let hard_state = HardState {
            term: Term(10_000),
            ..HardState::default()
        };
        let recovered = RecoveredLog {
            hard_state,
            base: meta(base, voters),
            entries: entries(from, to),
        };
        LogTail::new(recovered.reconciled().unwrap())
    }

    fn check(tail: &LogTail, base: u64, last: u64) {
        assert_eq!(
            (tail.first_index().unwrap(), tail.last_index().unwrap()),
            (base + 1, last)
        );
        assert_eq!(
            tail.term(base).unwrap(),
            base / 10,
            "the term before the first is known"
        );
        assert!(tail.term(base.wrapping_sub(1)).is_err() && tail.term(last + 1).is_err());

        let all = GetEntriesContext::empty(false);
        let entries = tail.entries(base + 1, last + 1, None, all).unwrap();
        let expected = (base + 1..=last).collect::<Vec<_>>();
        assert_eq!(
            entries.iter().map(|entry| entry.index).collect::<Vec<_>>(),
            expected
        );
    }

    #[test]
    fn the_log_retains_a_tail_before_its_snapshot_only_with_followers() {
        check(&tail(20, 3, 21, 30), 20, 30);
        check(&tail(20, 3, 15, 30), 15, 30);
        check(&tail(20, 3, 15, 20), 15, 20);
        check(&tail(20, 1, 15, 30), 20, 30);
        check(&tail(20, 3, 15, 18), 20, 20);
    }

    #[test]
    fn the_tail_behind_a_snapshot_is_bounded_in_entries_and_bytes() {
        let last = 2 * TAIL_ENTRIES_MAX;
        let mut few = tail(10, 3, 11, last);
        few.on_snapshot_saved(meta(last, 3));
        check(&few, last - TAIL_ENTRIES_MAX, last);
        let mut many = tail(10, 3, 11, 40_000);
        for entry in &mut many.entries {
            entry.data = Bytes::from_static(&[0; 100_000]);
        }

        many.on_snapshot_saved(meta(39_000, 3));
        let retained = 39_001 - many.first_index().unwrap();
        assert!(
            (160..=168).contains(&retained),
            "16 MiB of 100 kB each, not {retained}"
        );
    }

    #[test]
    fn entries_respect_the_size_limit_but_one_is_always_returned() {
        let tail = tail(20, 3, 21, 30);
        let count = |max: u64| {
            tail.entries(21, 31, max, GetEntriesContext::empty(false))
                .unwrap()
                .len()
        };
        assert_eq!([count(0), count(2_100), count(u64::MAX)], [1, 2, 10]);
        assert!(
            tail.entries(20, 22, None, GetEntriesContext::empty(false))
                .is_err()
        );
    }

    #[test]
    fn a_snapshot_is_sent_only_to_members_that_it_contains() {
        let tail = tail(20, 3, 21, 30);
        assert_eq!(tail.snapshot(0, 3).unwrap().get_metadata().index, 20);
        assert!(tail.snapshot(0, 4).is_err());
        assert!(tail.snapshot(21, 3).is_err());
    }

    #[test]
    fn an_inconsistent_log_is_refused() {
        let reconciled = |base, entries: Vec<LogEntry>, term, commit| {
            let term = Term(term);
            let commit = LogIndex(commit);
            let hard_state = HardState {
                term,
                vote: None,
                commit,
            };
            RecoveredLog {
                hard_state,
                base: meta(base, 3),
                entries,
            }
            .reconciled()
        };

        assert!(reconciled(20, entries(21, 30), 3, 25).is_ok());
        assert!(
            reconciled(20, entries(22, 30), 3, 25).is_err(),
            "a gap behind the snapshot"
        );
        assert!(
            reconciled(20, entries(21, 30), 3, 31).is_err(),
            "committed beyond the end"
        );
        assert!(
            reconciled(20, entries(21, 30), 2, 25).is_err(),
            "an entry of a later term"
        );

        let mut hole = entries(21, 30);
        hole.remove(4);
        assert!(reconciled(20, hole, 3, 25).is_err(), "a hole");

        let mut later = entries(15, 30);
        for entry in later.iter_mut().skip(5) {
            entry.term = Term(3);
        }
        assert!(
            reconciled(20, later, 3, 25).is_err(),
            "a later entry where the snapshot ends"
        );

        let behind = reconciled(40, entries(21, 30), 3, 25).unwrap();
        assert_eq!(
            (behind.entries.len(), behind.hard_state.commit),
            (0, LogIndex(40))
        );
        assert_eq!(
            (behind.hard_state.term, behind.hard_state.vote),
            (Term(4), None)
        );

        let mut superseded = entries(15, 30);
        for entry in superseded.iter_mut() {
            entry.term = Term(1);
        }
        let superseded = reconciled(20, superseded, 2, 14).unwrap();
        assert_eq!(
            (superseded.entries.len(), superseded.last_index()),
            (0, LogIndex(20))
        );
    }
}
