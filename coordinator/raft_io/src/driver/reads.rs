//! The reads that wait for the driver's thread.
//!
//! That thread also sends Raft's heartbeats, and the other coordinators elect a new leader if these
//! stop for a second. So a read never runs when it arrives. It waits here until the driver has done
//! all its other work, and the driver returns to that work after a short time. However many reads
//! arrive, they delay Raft by no more than that time and one read.
//!
//! A linearizable read first needs a majority to confirm that our state is current. All reads that
//! arrive during one such round share the next, so they cannot flood the other coordinators either.

use std::collections::VecDeque;
use std::time::Duration;

use crate::handle::Consistency;

/// The bounds of the time for which reads run without a break.
const READING_TIME_MIN: Duration = Duration::from_millis(1);
const READING_TIME_MAX: Duration = Duration::from_millis(10);

/// How long reads may run after other work that took `working_time`. A busy driver gives them as
/// long as that work, because submitting and archiving runs need reads too and must not starve.
pub fn reading_time(working_time: Duration) -> Duration {
    working_time.clamp(READING_TIME_MIN, READING_TIME_MAX)
}

/// Reads of type `R`, in the order of their arrival.
pub struct ReadQueue<R> {
    /// Linearizable reads for the next round. They cannot join the current one, which may have
    /// started before a change that they must see.
    next_round: Vec<R>,
    /// The reads that a majority has been asked to confirm.
    current_round: Vec<R>,
    ready: VecDeque<R>,
}

impl<R> ReadQueue<R> {
    pub fn new() -> Self {
        ReadQueue {
            next_round: Vec::new(),
            current_round: Vec::new(),
            ready: VecDeque::new(),
        }
    }

    pub fn push(&mut self, read: R, consistency: Consistency) {
        match consistency {
            Consistency::Linearizable => self.next_round.push(read),
            Consistency::Monotonic => self.ready.push_back(read),
        }
    }

    /// Starts a round if one is due. If this returns true, the caller must ask a majority, and call
    /// [`on_confirmed`](Self::on_confirmed) when it has answered.
    pub fn start_round(&mut self) -> bool {
        let is_due = self.current_round.is_empty() && !self.next_round.is_empty();
        if is_due {
            self.current_round.append(&mut self.next_round);
        }
        is_due
    }

    pub fn on_confirmed(&mut self) {
        self.ready.extend(self.current_round.drain(..));
    }

    pub fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    pub fn pop_ready(&mut self) -> Option<R> {
        self.ready.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take_ready(reads: &mut ReadQueue<u32>) -> Vec<u32> {
        std::iter::from_fn(|| reads.pop_ready()).collect()
    }

    #[test]
    fn reads_share_a_round_that_starts_after_them() {
        let mut reads = ReadQueue::new();
        reads.push(1, Consistency::Linearizable);
        assert!(reads.start_round());

        reads.push(2, Consistency::Linearizable);
        reads.push(3, Consistency::Linearizable);
        reads.push(4, Consistency::Monotonic);
        assert!(!reads.start_round(), "only one round is in flight");
        assert_eq!(take_ready(&mut reads), [4]);
        reads.on_confirmed();
        assert_eq!(take_ready(&mut reads), [1]);

        assert!(reads.start_round());
        reads.on_confirmed();
        assert_eq!(take_ready(&mut reads), [2, 3]);
        assert!(!reads.start_round());
    }
}
