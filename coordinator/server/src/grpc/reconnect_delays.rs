//! Spreads out the return of workers after a failover.
//!
//! When a leader dies, all workers notice at the same moment. If they all called the other
//! coordinators at once, they would delay the election. So the leader tells each worker in advance
//! how long to wait. It hands out the shortest delay that no other worker has, so workers return at
//! an even rate, and those of a small cluster hardly wait at all.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dagmar_types::collections::SortedSet;

/// The time between the returns of two workers.
const SPACING: Duration = Duration::from_millis(3);
/// Further workers share their delays with others. That keeps every delay below 30 seconds, which is
/// half of the shortest time after which a worker can be declared lost.
const DISTINCT_DELAYS: u32 = 10_000;

#[derive(Clone, Default)]
pub struct ReconnectDelays(Arc<Mutex<Positions>>);

/// Positions in the order in which workers return.
#[derive(Default)]
struct Positions {
    first_unused: u32,
    released: SortedSet<u32>,
}

/// The delay of one worker. Another worker can get it once this is dropped.
pub struct ReconnectDelay {
    position: u32,
    delays: ReconnectDelays,
}

impl ReconnectDelays {
    pub fn assign(&self) -> ReconnectDelay {
        let mut positions = self.lock();
        let released = positions.released.pop_first();
        let position = released.unwrap_or(positions.first_unused);
        if released.is_none() {
            positions.first_unused += 1;
        }
        ReconnectDelay {
            position,
            delays: self.clone(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Positions> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ReconnectDelay {
    pub fn as_millis(&self) -> u64 {
        (SPACING * (self.position % DISTINCT_DELAYS)).as_millis() as u64
    }
}

impl Drop for ReconnectDelay {
    fn drop(&mut self) {
        self.delays.lock().released.insert(self.position);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_are_distinct_and_do_not_grow_when_workers_are_replaced() {
        let delays = ReconnectDelays::default();
        let mut workers = vec![delays.assign(), delays.assign(), delays.assign()];
        for _ in 0..100 {
            workers.remove(0);
            workers.push(delays.assign());
        }
        let assigned: SortedSet<u64> = workers.iter().map(ReconnectDelay::as_millis).collect();
        assert_eq!(assigned, [0, 3, 6].into());
    }
}
