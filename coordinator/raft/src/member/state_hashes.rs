//! Rolling hashes of the results of applied entries. Members compare them to detect divergence.
//!
//! The hash restarts at fixed log indexes, so members that started from different snapshots still
//! have whole blocks in common.

use std::collections::VecDeque;

use dagmar_state_machine::State;
use dagmar_state_types::effect::ApplyOutput;
use dagmar_types::ids::LogIndex;

/// Entries covered by one hash.
pub const BLOCK_ENTRIES: u64 = 256;
/// Hashes retained for comparison with members that lag.
const HASHES_RETAINED: usize = 64;

/// The hash of a block of entries, by the index of the last one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateHash {
    pub index: LogIndex,
    pub hash: u64,
}

#[derive(Debug)]
pub struct StateHashes {
    /// The hash of the current block; None if this member started in the middle of it.
    current: Option<u64>,
    retained: VecDeque<StateHash>,
}

impl StateHashes {
    /// `base` is the last entry before the first that will be applied.
    pub fn starting_after(base: LogIndex) -> StateHashes {
        StateHashes {
            current: initial_hash(base),
            retained: VecDeque::new(),
        }
    }

    /// Records an applied entry, even one that changes no state.
    pub fn on_applied(&mut self, index: LogIndex, state: &State, applied: &ApplyOutput) {
        self.current = self
            .current
            .map(|hash| state.hash_into(applied.hash_into(hash)));
        if index.0.is_multiple_of(BLOCK_ENTRIES) {
            if let Some(hash) = self.current {
                self.retained.push_back(StateHash { index, hash });
            }
            if self.retained.len() > HASHES_RETAINED {
                self.retained.pop_front();
            }
            self.current = initial_hash(index);
        }
    }

    pub fn retained(&self) -> &VecDeque<StateHash> {
        &self.retained
    }
}

/// The hash to start with after the entry at `index`. None unless that entry ends a block.
fn initial_hash(index: LogIndex) -> Option<u64> {
    index.0.is_multiple_of(BLOCK_ENTRIES).then_some(0)
}
