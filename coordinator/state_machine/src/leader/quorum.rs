//! Quorum rounds that confirm the leadership, each shared by all waiting requests.
//!
//! A deposed leader may not know it yet, and must not assure a worker that its leases still hold.
//! So hellos and heartbeats are answered only after a round, which is a Raft read-index request. A
//! round completes when a quorum has answered and its index is applied here.

use std::collections::VecDeque;

use dagmar_types::ids::LogIndex;
use dagmar_types::limits::{QUORUM_ROUND_INTERVAL, QUORUM_ROUND_TIMEOUT};
use dagmar_types::time::BootTime;

/// A start time that has always passed.
const AT_ONCE: BootTime = BootTime(0);

/// Quorum rounds, numbered from 1; a round counts for requests that came before it started.
#[derive(Debug, Default)]
pub(crate) struct QuorumRounds {
    /// The number of the last round that was started; 0 before the first.
    started: u64,
    started_at: BootTime,
    is_in_flight: bool,
    requested: Option<Urgency>,
    /// Rounds confirmed with an index that is not applied here yet.
    confirmed: VecDeque<(u64, LogIndex)>,
    /// The number of the last completed round. It also serves the requests of all earlier rounds.
    settled: u64,
    applied: LogIndex,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// For a heartbeat, which can share a later round with others.
    Soon,
    /// For a hello: its worker is idle until the answer.
    Now,
}

impl QuorumRounds {
    /// Asks for a round and returns the number of the first one that counts for this request.
    pub fn request(&mut self, urgency: Urgency) -> u64 {
        self.requested = self.requested.max(Some(urgency));
        // A round in flight began before the request, so it proves nothing about the present.
        self.started + 1
    }

    pub fn start_if_due(&mut self, now: BootTime) -> Option<u64> {
        if now < self.next_start()? {
            return None;
        }
        self.started += 1;
        self.started_at = now;
        self.is_in_flight = true;
        self.requested = None;
        Some(self.started)
    }

    /// When the next round is due; None if no request waits for one.
    pub fn next_start(&self) -> Option<BootTime> {
        // The answer may have been lost, so start another round after a timeout.
        if self.is_in_flight {
            return Some(self.started_at + QUORUM_ROUND_TIMEOUT);
        }
        match self.requested? {
            Urgency::Now => Some(AT_ONCE),
            Urgency::Soon if self.started == 0 => Some(AT_ONCE),
            Urgency::Soon => Some(self.started_at + QUORUM_ROUND_INTERVAL),
        }
    }

    pub fn on_confirmed(&mut self, round: u64, index: LogIndex) {
        let newest = self
            .confirmed
            .back()
            .map_or(self.settled, |(round, _)| *round);
        if round > newest && round <= self.started {
            self.confirmed.push_back((round, index));
        }
        if round == self.started {
            self.is_in_flight = false;
        }
        self.settle_applied_rounds();
    }

    pub fn on_applied(&mut self, applied: LogIndex) {
        self.applied = applied;
        self.settle_applied_rounds();
    }

    fn settle_applied_rounds(&mut self) {
        while let Some((round, index)) = self.confirmed.front().copied()
            && index <= self.applied
        {
            self.settled = round;
            self.confirmed.pop_front();
        }
    }

    /// The numbers of started and completed rounds.
    pub fn counts(&self) -> (u64, u64) {
        (self.started, self.settled)
    }

    /// Whether the round was confirmed and every entry committed by then is applied here.
    pub fn is_settled(&self, round: u64) -> bool {
        self.settled >= round
    }
}
