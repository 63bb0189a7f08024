//! The disk watchdog: a replica whose disk hangs must not look alive.
//!
//! A leader that sends heartbeats but cannot commit stalls the whole cluster. Ticks are therefore
//! delivered only while the disk makes progress: otherwise the leader stops sending heartbeats and
//! the others elect a new one. If the disk never recovers, the replica aborts.

use dagmar_types::time::Span;

use crate::replica::config::ELECTION_TICKS;

/// The duration of a write, in ticks, from which the disk counts as slow.
const SLOW_AFTER_TICKS: u64 = ELECTION_TICKS / 2;
/// The time after which an unfinished write is given up and the process aborts.
const HUNG_AFTER: Span = Span::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskHealth {
    /// No write is in flight, or only a recent one. Pass the tick on to the replica.
    Healthy,
    /// Withhold the tick from the replica, so that it sends no heartbeats.
    Slow,
    /// Abort: the result of the write is unknown, and retrying would not reveal it.
    Hung,
}

/// Counts ticks during a write, not time: on a machine that was suspended for an hour, the disk was
/// suspended too.
#[derive(Clone, Copy, Debug)]
pub struct DiskWatchdog {
    in_flight_ticks: Option<u64>,
    hung_after_ticks: u64,
}

impl DiskWatchdog {
    pub fn new(tick: Span) -> Self {
        DiskWatchdog {
            in_flight_ticks: None,
            hung_after_ticks: HUNG_AFTER.0 / tick.0,
        }
    }

    pub fn on_write_started(&mut self) {
        self.in_flight_ticks = Some(0);
    }

    pub fn on_write_finished(&mut self) {
        self.in_flight_ticks = None;
    }

    pub fn tick(&mut self) -> DiskHealth {
        let Some(ticks) = &mut self.in_flight_ticks else {
            return DiskHealth::Healthy;
        };
        *ticks += 1;
        if *ticks >= self.hung_after_ticks {
            DiskHealth::Hung
        } else if *ticks >= SLOW_AFTER_TICKS {
            DiskHealth::Slow
        } else {
            DiskHealth::Healthy
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::config::TICK;

    #[test]
    fn ticks_stop_when_a_write_takes_half_an_election_timeout() {
        let mut watchdog = DiskWatchdog::new(TICK);
        assert_eq!(watchdog.tick(), DiskHealth::Healthy);
        watchdog.on_write_started();
        let health: Vec<_> = (0..300).map(|_| watchdog.tick()).collect();
        assert_eq!(health[..4], [DiskHealth::Healthy; 4]);
        assert_eq!(health[4..299], [DiskHealth::Slow; 295]);
        assert_eq!(health[299], DiskHealth::Hung);
        watchdog.on_write_finished();
        assert_eq!(watchdog.tick(), DiskHealth::Healthy);
    }
}
