//! The replication checker: applies the committed log once to a reference state, and compares every
//! replica with it.

use dagmar_raft::member::{AppliedEntry, StateHash};
use dagmar_raft::replica::durable::BOOTSTRAP;
use dagmar_state_machine::State;
use dagmar_state_machine::command::{Command, CommandBatch};
use dagmar_state_machine::stored::{self, FrozenState};
use dagmar_state_types::effect::{ApplyOutput, Effect};
use dagmar_state_types::reply::Reply;
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::{Digest, Fence, LogIndex};
use dagmar_types::time::{BootTime, LogTime};

use crate::leader_checker::ReadinessChecker;

/// Entries between two full checks of the state, which cost more than the entries.
const CHECK_INTERVAL: u64 = 64;
/// Entries between two comparisons of whole states.
const HASH_INTERVAL: u64 = 256;

/// A committed entry, and its results when it was first applied.
#[derive(Debug)]
struct CommittedEntry {
    entry: AppliedEntry,
    replies: Vec<Reply>,
    effects: Vec<Effect>,
}

#[derive(Debug)]
pub struct ReplicationChecker {
    /// The reference state: it applies every entry once, and is never restored.
    pub state: State,
    /// Entries that some replica may apply again.
    entries: SortedMap<LogIndex, CommittedEntry>,
    last_index: LogIndex,
    hashes: SortedMap<LogIndex, Digest>,
    /// The first replica's hash for each block of entries.
    checksums: SortedMap<LogIndex, u64>,
    last_fence: Fence,
    last_time: LogTime,
    readiness: ReadinessChecker,
    /// Runs every check after every entry.
    pub is_exhaustive: bool,
    pub commands: u64,
    /// Entries that a replica applied after another one.
    pub compared_entries: u64,
    pub compared_states: u64,
    /// Leases that a lost worker got back.
    pub regained_leases: u64,
}

impl Default for ReplicationChecker {
    fn default() -> Self {
        ReplicationChecker {
            state: State::new(),
            entries: SortedMap::new(),
            last_index: BOOTSTRAP.0,
            hashes: SortedMap::new(),
            checksums: SortedMap::new(),
            last_fence: Fence(0),
            last_time: LogTime(0),
            readiness: ReadinessChecker::default(),
            is_exhaustive: false,
            commands: 0,
            compared_entries: 0,
            compared_states: 0,
            regained_leases: 0,
        }
    }
}

impl ReplicationChecker {
    /// Compares an entry that a replica applied. Returns its commands if no replica applied it
    /// before.
    pub fn on_applied(
        &mut self,
        entry: &AppliedEntry,
        replies: &[Reply],
        effects: &[Effect],
    ) -> Option<CommandBatch> {
        let index = entry.position.index;
        let batch = if index > self.last_index {
            self.apply_next(entry)
        } else {
            None
        };

        let Some(committed) = self.entries.get(&index) else {
            panic!("entry {index} is applied again, and a durable snapshot covers it");
        };
        assert_eq!(
            committed.entry, *entry,
            "entry {index} differs between replicas"
        );
        assert_eq!(
            committed.replies, replies,
            "entry {index}: replies differ from the reference"
        );
        assert_eq!(
            committed.effects, effects,
            "entry {index}: effects differ from the reference"
        );

        self.compared_entries += u64::from(batch.is_none());
        batch
    }

    fn apply_next(&mut self, entry: &AppliedEntry) -> Option<CommandBatch> {
        let index = entry.position.index;
        assert_eq!(index.0, self.last_index.0 + 1, "an entry was skipped");
        self.last_index = index;
        let mut applied = ApplyOutput::default();
        let batch = entry
            .bytes
            .as_ref()
            .map(|bytes| stored::decode_batch(bytes).expect("a committed entry can be decoded"));
        if let Some(batch) = &batch {
            self.commands += batch.commands.len() as u64;
            self.readiness.observe_state(&self.state);
            self.state
                .apply(entry.position, batch.clone(), &mut applied);
            self.readiness
                .on_applied(batch, &applied.effects, &self.state);
            self.check_fences(&applied.effects);
            self.regained_leases += count_regained_leases(batch, &self.state);
        }

        if self.is_exhaustive || index.0.is_multiple_of(CHECK_INTERVAL) {
            check_invariants(&self.state);
        }
        if self.compares_state_at(index) {
            let hash = state_hash(&self.state.freeze());
            self.hashes.insert(index, hash);
        }

        let ApplyOutput {
            replies, effects, ..
        } = applied;
        self.entries.insert(
            index,
            CommittedEntry {
                entry: entry.clone(),
                replies,
                effects,
            },
        );
        batch
    }

    pub fn check_fences(&mut self, effects: &[Effect]) {
        for effect in effects {
            if let Effect::Start { fence, .. } = effect {
                assert!(
                    *fence > self.last_fence,
                    "fence {fence} after {}",
                    self.last_fence
                );
                self.last_fence = *fence;
            }
        }
    }

    /// Asserts that log time never goes back, and is never ahead of the fastest clock.
    pub fn check_log_time(&mut self, at: LogTime, now: BootTime) {
        assert!(
            at >= self.last_time,
            "log time went back from {:?} to {at:?}",
            self.last_time
        );
        assert!(
            at.0 <= now.0 + now.0 / 100,
            "log time {at:?} is ahead of global time {now:?}"
        );
        self.last_time = at;
    }

    /// True if whole states are compared after this entry.
    pub fn compares_state_at(&self, index: LogIndex) -> bool {
        index
            .0
            .is_multiple_of(if self.is_exhaustive { 8 } else { HASH_INTERVAL })
    }

    /// Compares the state of a replica after an entry at which [states are
    /// compared](Self::hashes_at).
    pub fn compare_state(&mut self, index: LogIndex, state: &FrozenState) {
        let expected = self.hashes.get(&index).copied();
        assert_eq!(
            expected,
            Some(state_hash(state)),
            "state differs from the reference after entry {index}"
        );
        self.compared_states += 1;
    }

    /// Asserts that all replicas give the same hash for a block of entries, or one would stop.
    pub fn compare_checksum(&mut self, check: StateHash) {
        let first = *self.checksums.entry(check.index).or_insert(check.hash);
        assert_eq!(
            first, check.hash,
            "checksums differ for the entries up to {}",
            check.index
        );
    }

    /// Asserts that a new process finds every entry that an earlier one applied.
    pub fn check_recovery(&self, applied: LogIndex, last_index: LogIndex) {
        assert!(
            last_index >= applied,
            "entry {applied} was applied, and the log ends at {last_index}"
        );
    }

    /// Drops entries that no replica will apply again.
    pub fn forget_before(&mut self, index: LogIndex) {
        self.entries = self.entries.split_off(&index);
        self.hashes = self.hashes.split_off(&index);
    }

    pub fn last_fence(&self) -> Fence {
        self.last_fence
    }

    pub fn last_index(&self) -> LogIndex {
        self.last_index
    }

    /// Asserts after the fault-free phase that a replica has applied everything, with the same
    /// state.
    pub fn finish(&mut self, at: LogIndex, state: &FrozenState) {
        assert_eq!(at, self.last_index, "a replica has not caught up");
        let expected = state_hash(&self.state.freeze());
        assert_eq!(
            expected,
            state_hash(state),
            "final state differs from the reference"
        );
    }
}

/// Counts the leases that this entry gave back to lost workers.
fn count_regained_leases(batch: &CommandBatch, after: &State) -> u64 {
    let lists = batch.commands.iter().filter_map(|command| match command {
        Command::WorkerReady {
            reacquire: regains, ..
        } => Some(regains),
        _ => None,
    });
    lists
        .flatten()
        .filter(|fence| after.lease(**fence).is_some())
        .count() as u64
}

pub fn check_invariants(state: &State) {
    if let Err(violation) = state.check() {
        panic!(
            "at entry {} or shortly before: {violation}",
            state.last_applied()
        );
    }
}

pub fn state_hash(state: &FrozenState) -> Digest {
    state
        .write(&mut |_| Ok(()))
        .expect("discarding chunks cannot fail")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "log time went back")]
    fn detects_log_time_going_backwards() {
        let mut checker = ReplicationChecker::default();
        checker.check_log_time(LogTime(7), BootTime(9));
        checker.check_log_time(LogTime(6), BootTime(9));
    }

    #[test]
    #[should_panic(expected = "is ahead of global time")]
    fn detects_log_time_running_ahead() {
        ReplicationChecker::default().check_log_time(LogTime(1_011), BootTime(1_000));
    }
}
