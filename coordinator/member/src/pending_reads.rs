//! Linearizable reads that wait for their index; dropped reads are retried.

use std::collections::BTreeMap;

use dagmar_common::ids::LogIndex;
use dagmar_replica::{Read, ReadId, ReadResult, Replica};

/// The origin of a read.
#[derive(Debug)]
pub enum Reader<L> {
    /// The leader's sessions, which need a quorum to confirm that this replica still leads.
    Round(u64),
    Look(L),
}

#[derive(Debug)]
pub struct PendingReads<L> {
    waiting: BTreeMap<ReadId, Reader<L>>,
    /// Reads that were dropped because there was no leader; each retry gets a new context.
    dropped: Vec<Reader<L>>,
}

impl<L> PendingReads<L> {
    pub fn new() -> Self {
        PendingReads { waiting: BTreeMap::new(), dropped: Vec::new() }
    }

    pub fn ask(&mut self, replica: &mut Replica, reader: Reader<L>) {
        self.waiting.insert(replica.read(), reader);
    }

    /// Retries dropped reads: with every tick, every entry, and when this replica becomes leader.
    pub fn retry_dropped(&mut self, replica: &mut Replica) {
        for reader in std::mem::take(&mut self.dropped) {
            self.ask(replica, reader);
        }
    }

    /// Returns the reader and the index up to which everything is applied; a dropped read is kept
    /// for a retry.
    pub fn released(&mut self, read: Read) -> Option<(Reader<L>, LogIndex)> {
        let reader = self.waiting.remove(&read.id)?;
        match read.fate {
            ReadResult::Released { index } => Some((reader, index)),
            ReadResult::Dropped => {
                self.dropped.push(reader);
                None
            }
        }
    }

    /// For each waiting read, whether it belongs to the leader's sessions.
    #[cfg(test)]
    pub fn rounds(&self) -> Vec<bool> {
        let all = self.waiting.values().chain(&self.dropped);
        all.map(|reader| matches!(reader, Reader::Round(_))).collect()
    }

    /// Drops the confirmations that an ended leadership asked for.
    pub fn forget_rounds(&mut self) {
        self.waiting.retain(|_, reader| matches!(reader, Reader::Look(_)));
        self.dropped.retain(|reader| matches!(reader, Reader::Look(_)));
    }
}
