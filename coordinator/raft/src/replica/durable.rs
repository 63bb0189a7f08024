//! The durable state of a replica: entries, hard state and snapshot metadata.
//!
//! This module does no I/O. The caller stores each [`PersistRequest`], and passes what it has stored
//! back as a [`RecoveredLog`] after a restart.

use bytes::Bytes;
use dagmar_types::ids::{LogIndex, ReplicaId, Term};
use thiserror::Error;

use crate::replica::membership::Membership;

/// The position of a new cluster's log before its first entry. It is not 0, so that a member that
/// joins later, at 0, always starts with a snapshot and learns the membership.
pub const BOOTSTRAP: (LogIndex, Term) = (LogIndex(1), Term(1));

/// The kind of an entry. The numbers are stored and never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum EntryKind {
    /// A batch of commands, or without bytes the empty entry with which a leader starts its term.
    Data = 0,
    /// One membership change.
    MembershipChange = 1,
}

impl EntryKind {
    pub fn from_number(number: u8) -> Option<Self> {
        match number {
            0 => Some(EntryKind::Data),
            1 => Some(EntryKind::MembershipChange),
            _ => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    pub index: LogIndex,
    pub term: Term,
    pub kind: EntryKind,
    pub data: Bytes,
}

/// The term and vote that a replica has promised. The commit index may lag: it is only a hint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    pub term: Term,
    pub vote: Option<ReplicaId>,
    pub commit: LogIndex,
}

/// The last index that a snapshot covers, and the membership at that index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotMeta {
    pub index: LogIndex,
    pub term: Term,
    pub membership: Membership,
}

/// Identifies one [`PersistRequest`]; pass it to [`on_persisted`](crate::replica::Replica::on_persisted).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteToken(pub(crate) u64);

impl WriteToken {
    /// The token of a write that no replica asked for, as in benchmarks and tests.
    pub const UNSOLICITED: WriteToken = WriteToken(0);
}

/// One durable write. All of it goes into one transaction, in this order; if it fails, the replica
/// must halt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PersistRequest {
    pub token: WriteToken,
    /// A snapshot that replaces the whole log; its chunks are durable already.
    pub snapshot: Option<SnapshotMeta>,
    /// New entries, which replace the log from the first one's index on.
    pub entries: Vec<LogEntry>,
    pub hard_state: HardState,
}

/// The durable state from which a replica starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveredLog {
    pub hard_state: HardState,
    /// The last snapshot, or the start of a new cluster's log.
    pub base: SnapshotMeta,
    /// Entries without a gap; some may lie before the base.
    pub entries: Vec<LogEntry>,
}

/// Inconsistent durable state: corruption, or files from different logs.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("the log is inconsistent: {reason}")]
pub struct InconsistentLog {
    pub(crate) reason: String,
}

impl RecoveredLog {
    /// The initial state of a member of a new cluster; all members must get the same voters.
    pub fn bootstrap(voters: &[ReplicaId]) -> Self {
        let (index, term) = BOOTSTRAP;
        let membership = Membership {
            voters: voters.to_vec(),
            learners: Vec::new(),
        };
        RecoveredLog {
            hard_state: HardState {
                term,
                vote: None,
                commit: index,
            },
            base: SnapshotMeta {
                index,
                term,
                membership,
            },
            entries: Vec::new(),
        }
    }

    /// The initial state of an empty member that waits for a leader's snapshot.
    pub fn joining() -> Self {
        RecoveredLog {
            hard_state: HardState::default(),
            base: SnapshotMeta::default(),
            entries: Vec::new(),
        }
    }

    pub fn last_index(&self) -> LogIndex {
        self.entries
            .last()
            .map_or(self.base.index, |entry| entry.index.max(self.base.index))
    }

    /// Completes a snapshot installation that a crash interrupted, and rejects any other
    /// inconsistency between snapshot, log and hard state.
    pub fn reconciled(mut self) -> Result<Self, InconsistentLog> {
        self.check_no_gaps()?;
        self.discard_superseded_entries()?;
        self.advance_hard_state_to_base();
        self.check_hard_state()?;
        Ok(self)
    }

    fn check_no_gaps(&self) -> Result<(), InconsistentLog> {
        for pair in self.entries.windows(2) {
            let previous = &pair[0];
            let entry = &pair[1];
            if entry.index.0 != previous.index.0 + 1 || entry.term < previous.term {
                return inconsistent(format!(
                    "entry {} follows entry {}",
                    entry.index, previous.index
                ));
            }
        }

        if let Some(first) = self.entries.first()
            && first.index.0 > self.base.index.0 + 1
        {
            return inconsistent(format!(
                "the log starts at {}, but the snapshot ends at {}",
                first.index, self.base.index
            ));
        }
        Ok(())
    }

    /// Empties the log if the process crashed after a leader's snapshot became durable, but before
    /// the snapshot replaced the log. Such a log either ends before the snapshot, or has an
    /// uncommitted entry of an older term at the snapshot's index.
    fn discard_superseded_entries(&mut self) -> Result<(), InconsistentLog> {
        let base = &self.base;
        let at_base = self.entries.iter().find(|entry| entry.index == base.index);
        if let Some(entry) = at_base
            && entry.term > base.term
        {
            return inconsistent(format!(
                "entry {} has term {}, but the snapshot has term {}",
                entry.index, entry.term, base.term
            ));
        }

        let ends_before = self
            .entries
            .last()
            .is_some_and(|entry| entry.index < base.index);
        if ends_before || at_base.is_some_and(|entry| entry.term < base.term) {
            self.entries.clear();
        }
        Ok(())
    }

    fn advance_hard_state_to_base(&mut self) {
        if self.hard_state.term < self.base.term {
            // This replica has not voted in the snapshot's term: the write that stored the vote
            // would have stored that term too.
            self.hard_state = HardState {
                term: self.base.term,
                vote: None,
                commit: self.base.index,
            };
        }
        self.hard_state.commit = self.hard_state.commit.max(self.base.index);
    }

    fn check_hard_state(&self) -> Result<(), InconsistentLog> {
        let HardState { term, commit, .. } = self.hard_state;
        let last = self.last_index();
        let last_term = self
            .entries
            .last()
            .map_or(self.base.term, |entry| entry.term);
        if commit > last || term < last_term {
            return inconsistent(format!(
                "term {term} and commit index {commit} do not match the last entry {last} of term \
                 {last_term}"
            ));
        }
        Ok(())
    }
}

fn inconsistent(reason: String) -> Result<(), InconsistentLog> {
    Err(InconsistentLog { reason })
}
