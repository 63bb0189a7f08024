//! Remembers who has asked for each linearizable read.
//!
//! The [`Replica`] releases a read once a quorum has confirmed the leader's commit index, and this
//! member has applied it. It drops a read if, for example, the leader changes. Such reads are
//! retried here, so their clients only see a delay.

use dagmar_types::collections::SortedMap;
use dagmar_types::ids::LogIndex;

use crate::replica::{CompletedRead, ReadId, ReadResult, Replica};

/// The origin of a read.
#[derive(Debug)]
pub enum ReadOrigin<Reader> {
    /// The leader's sessions, which need a quorum to confirm that this replica still leads.
    QuorumRound(u64),
    Client(Reader),
}

#[derive(Debug)]
pub struct PendingReads<Reader> {
    waiting: SortedMap<ReadId, ReadOrigin<Reader>>,
    /// Reads that were dropped because there was no leader; each retry gets a new context.
    dropped: Vec<ReadOrigin<Reader>>,
}

impl<Reader> PendingReads<Reader> {
    pub fn new() -> Self {
        PendingReads {
            waiting: SortedMap::new(),
            dropped: Vec::new(),
        }
    }

    pub fn request(&mut self, replica: &mut Replica, origin: ReadOrigin<Reader>) {
        self.waiting.insert(replica.read(), origin);
    }

    /// Retries dropped reads: with every tick, every entry, and when this replica becomes leader.
    pub fn retry_dropped(&mut self, replica: &mut Replica) {
        for origin in std::mem::take(&mut self.dropped) {
            self.request(replica, origin);
        }
    }

    /// Returns the reader and the index up to which everything is applied; a dropped read is kept
    /// for a retry.
    pub fn complete(&mut self, read: CompletedRead) -> Option<(ReadOrigin<Reader>, LogIndex)> {
        let origin = self.waiting.remove(&read.id)?;
        match read.result {
            ReadResult::Released { index } => Some((origin, index)),
            ReadResult::Dropped => {
                self.dropped.push(origin);
                None
            }
        }
    }

    /// For each waiting read, whether it belongs to the leader's sessions.
    #[cfg(test)]
    pub fn are_quorum_rounds(&self) -> Vec<bool> {
        let all = self.waiting.values().chain(&self.dropped);
        all.map(|origin| matches!(origin, ReadOrigin::QuorumRound(_)))
            .collect()
    }

    /// Drops the confirmations that an ended leadership asked for.
    pub fn drop_quorum_rounds(&mut self) {
        self.waiting
            .retain(|_, origin| matches!(origin, ReadOrigin::Client(_)));
        self.dropped
            .retain(|origin| matches!(origin, ReadOrigin::Client(_)));
    }
}
