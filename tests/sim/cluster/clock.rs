//! The clock of one machine: it counts from boot, with a small drift.

use dagmar_types::time::{BootTime, Now, Span, WallTime};

use crate::executor;
use crate::random::Random;

/// The largest drift of a clock: 1 %.
const DRIFT_PPM_MAX: i64 = 10_000;
const MILLION: u64 = 1_000_000;

#[derive(Clone, Copy, Debug)]
pub struct Clock {
    booted_at: BootTime,
    /// Drift relative to global time, in parts per million.
    drift_ppm: i64,
    wall_offset: i64,
}

impl Clock {
    pub fn draw(random: &mut Random) -> Self {
        let drift_ppm = random.pick(&[0, 0, 200, -200, DRIFT_PPM_MAX, -DRIFT_PPM_MAX]);
        Clock {
            booted_at: BootTime(0),
            drift_ppm,
            wall_offset: 0,
        }
    }

    pub fn to_local(self, global: BootTime) -> BootTime {
        BootTime((global.0 - self.booted_at.0) * self.rate() / MILLION)
    }

    /// The earliest global time at which this clock shows `local`. The maximum time means never.
    pub fn to_global(self, local: BootTime) -> BootTime {
        if local == BootTime(u64::MAX) {
            return local;
        }
        let elapsed = u128::from(local.0) * u128::from(MILLION);
        let elapsed = elapsed.div_ceil(u128::from(self.rate()));
        BootTime(
            self.booted_at
                .0
                .saturating_add(u64::try_from(elapsed).unwrap_or(u64::MAX)),
        )
    }

    pub fn read(&self, global: BootTime) -> Now {
        let local = self.to_local(global);
        Now {
            boot: local,
            wall: WallTime(executor::wall_time(global).0 + self.wall_offset),
        }
    }

    /// Restarts the clock with its machine.
    pub fn reboot(&mut self, global: BootTime) {
        self.booted_at = BootTime(global.0 - 1);
    }

    /// Offsets the wall clock by up to an hour in either direction.
    pub fn jump(&mut self, random: &mut Random) {
        let hour = Span::from_secs(3_600).0;
        self.wall_offset += random.below(2 * hour as usize) as i64 - hour as i64;
    }

    /// Sets the wall clock forward.
    pub fn advance(&mut self, micros: i64) {
        self.wall_offset += micros;
    }

    fn rate(&self) -> u64 {
        MILLION.saturating_add_signed(self.drift_ppm)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn to_global_returns_the_earliest_matching_time() {
        let mut random = Random::new(1);
        for _ in 0..1_000 {
            let mut clock = Clock::draw(&mut random);
            clock.reboot(BootTime(1 + random.next() % 1_000_000_000));
            let local = BootTime(random.next() % 1_000_000_000_000);
            let global = clock.to_global(local);
            assert!(
                clock.to_local(global) >= local && clock.to_local(BootTime(global.0 - 1)) < local
            );
        }

        let mut clock = Clock::draw(&mut random);
        clock.reboot(BootTime(5));
        assert_eq!(
            clock.to_global(BootTime(u64::MAX)),
            BootTime(u64::MAX),
            "never"
        );
    }
}
