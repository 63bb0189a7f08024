//! The work queue of a background thread that repeats failed items after a delay.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError};

/// Merges the items that arrive on a channel with those whose retry is due.
pub(super) struct RetryQueue<'a, T> {
    incoming: &'a Receiver<T>,
    delay: Duration,
    /// All retries have the same delay, so the front of the queue is due first.
    retries: VecDeque<Retry<T>>,
}

struct Retry<T> {
    due: Instant,
    item: T,
}

impl<'a, T> RetryQueue<'a, T> {
    pub fn new(incoming: &'a Receiver<T>, delay: Duration) -> Self {
        RetryQueue {
            incoming,
            delay,
            retries: VecDeque::new(),
        }
    }

    /// Waits for the next item. New items come before retries. Returns None once the channel is
    /// empty and closed, even if retries remain.
    pub fn recv(&mut self) -> Option<T> {
        let Some(first_retry) = self.retries.front() else {
            return self.incoming.recv().ok();
        };
        match self.incoming.recv_deadline(first_retry.due) {
            Ok(item) => Some(item),
            Err(RecvTimeoutError::Timeout) => self.retries.pop_front().map(|retry| retry.item),
            Err(RecvTimeoutError::Disconnected) => None,
        }
    }

    pub fn retry_later(&mut self, item: T) {
        let due = Instant::now() + self.delay;
        self.retries.push_back(Retry { due, item });
    }

    pub fn will_retry(&self, item: &T) -> bool
    where
        T: PartialEq,
    {
        self.retries.iter().any(|retry| retry.item == *item)
    }
}
