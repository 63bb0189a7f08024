//! The disk-progress gate: a replica whose disk hangs must not look alive.
//!
//! A leader that sends heartbeats but cannot commit stalls the whole cluster. Ticks are therefore
//! delivered only while the disk makes progress: otherwise the leader stops sending heartbeats and
//! the others elect a new one. If the disk never recovers, the replica aborts.

use dagmar_common::time::Span;

use crate::config::ELECTION_TICKS;

/// Ticks after which an unfinished write stops the ticks.
const SLOW_AFTER_TICKS: u64 = ELECTION_TICKS / 2;
/// The time after which an unfinished write is given up and the process aborts.
const HUNG_AFTER: Span = Span::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disk {
    /// No write is in flight, or only a recent one: tick.
    Fine,
    /// Do not tick.
    Slow,
    /// Abort: the result of the write is unknown, and retrying would not reveal it.
    Hung,
}

/// Counts ticks during a write, not time: on a machine that was suspended for an hour, the disk was
/// suspended too.
#[derive(Clone, Copy, Debug)]
pub struct Gate {
    in_flight_ticks: Option<u64>,
    hung_after_ticks: u64,
}

impl Gate {
    pub fn new(tick: Span) -> Self {
        Gate { in_flight_ticks: None, hung_after_ticks: HUNG_AFTER.0 / tick.0 }
    }

    pub fn started(&mut self) {
        self.in_flight_ticks = Some(0);
    }

    pub fn finished(&mut self) {
        self.in_flight_ticks = None;
    }

    pub fn tick(&mut self) -> Disk {
        let Some(ticks) = &mut self.in_flight_ticks else { return Disk::Fine };
        *ticks += 1;
        match *ticks {
            hung if hung >= self.hung_after_ticks => Disk::Hung,
            SLOW_AFTER_TICKS.. => Disk::Slow,
            _ => Disk::Fine,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::TICK;

    #[test]
    fn ticks_stop_when_a_write_takes_half_an_election_timeout() {
        let mut gate = Gate::new(TICK);
        assert_eq!(gate.tick(), Disk::Fine);
        gate.started();
        let seen: Vec<_> = (0..300).map(|_| gate.tick()).collect();
        assert_eq!(seen[..4], [Disk::Fine; 4]);
        assert_eq!(seen[4..299], [Disk::Slow; 295]);
        assert_eq!(seen[299], Disk::Hung);
        gate.finished();
        assert_eq!(gate.tick(), Disk::Fine);
    }
}
