//! Linearizable reads that wait for their index; dropped reads are retried.

use std::collections::BTreeMap;

use dagmar_common::ids::LogIndex;
use dagmar_replica::{CompletedRead, ReadId, ReadResult, Replica};

/// The origin of a read.
#[derive(Debug)]
pub enum ReadOrigin<L> {
    /// The leader's sessions, which need a quorum to confirm that this replica still leads.
    QuorumRound(u64),
    Client(L),
}

#[derive(Debug)]
pub struct PendingReads<L> {
    waiting: BTreeMap<ReadId, ReadOrigin<L>>,
    /// Reads that were dropped because there was no leader; each retry gets a new context.
    dropped: Vec<ReadOrigin<L>>,
}

impl<L> PendingReads<L> {
    pub fn new() -> Self {
        PendingReads {
            waiting: BTreeMap::new(),
            dropped: Vec::new(),
        }
    }

    pub fn request(&mut self, replica: &mut Replica, origin: ReadOrigin<L>) {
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
    pub fn complete(&mut self, read: CompletedRead) -> Option<(ReadOrigin<L>, LogIndex)> {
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
