//! Rolling hashes of the results of applied entries. Members compare them to detect divergence.

use std::collections::VecDeque;

use dagmar_common::ids::LogIndex;
use dagmar_coordinator_core::State;
use dagmar_coordinator_core::effect::Applied;

/// Entries covered by one hash.
pub const BLOCK_ENTRIES: u64 = 256;
/// Hashes retained for comparison with members that lag.
const HASHES_RETAINED: usize = 64;

/// The hash of a block of entries, by the index of the last one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Check {
    pub index: LogIndex,
    pub hash: u64,
}

#[derive(Debug)]
pub struct Checks {
    /// The hash of the current block; None if this member started in the middle of it.
    current: Option<u64>,
    kept: VecDeque<Check>,
}

impl Checks {
    /// `base` is the last entry before the first that will be applied.
    pub fn after(base: LogIndex) -> Checks {
        Checks { current: initial_hash(base), kept: VecDeque::new() }
    }

    /// Records an applied entry, even one that changes no state.
    pub fn applied(&mut self, index: LogIndex, state: &State, applied: &Applied) {
        self.current = self.current.map(|hash| state.mix(applied.mix(hash)));
        if index.0.is_multiple_of(BLOCK_ENTRIES) {
            self.kept.extend(self.current.map(|hash| Check { index, hash }));
            if self.kept.len() > HASHES_RETAINED {
                self.kept.pop_front();
            }
            self.current = initial_hash(index);
        }
    }

    pub fn kept(&self) -> &VecDeque<Check> {
        &self.kept
    }
}

fn initial_hash(index: LogIndex) -> Option<u64> {
    index.0.is_multiple_of(BLOCK_ENTRIES).then_some(0)
}
