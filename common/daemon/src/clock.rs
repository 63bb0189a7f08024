//! The two clocks: time since boot, and wall time.

use std::time::{Duration, SystemTime};

use dagmar_types::time::{BootTime, Now, WallTime};
use rustix::time::{ClockId, clock_gettime};

/// Monotonic time since boot, including suspend.
pub fn boot() -> BootTime {
    let now = clock_gettime(ClockId::Boottime);
    let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
    let micros = u64::try_from(now.tv_nsec / 1_000).unwrap_or(0);
    BootTime(seconds.saturating_mul(1_000_000).saturating_add(micros))
}

/// For display and retention. Leases and timeouts never depend on it.
pub fn wall() -> WallTime {
    let micros = |length: Duration| i64::try_from(length.as_micros()).unwrap_or(i64::MAX);
    WallTime(
        match SystemTime::now().duration_since(SystemTime::UNIX_EPOCH) {
            Ok(since) => micros(since),
            Err(before) => -micros(before.duration()),
        },
    )
}

/// Converts a wall time to a [`SystemTime`]. Times before 1970 are clamped to 1970.
pub fn system(wall: WallTime) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_micros(u64::try_from(wall.0).unwrap_or(0))
}

/// Subtracts the maximum clock skew of a cluster, one hour.
pub fn minus_max_skew(wall: WallTime) -> WallTime {
    WallTime(wall.0.saturating_sub(3_600_000_000))
}

/// Reads both clocks.
pub fn now() -> Now {
    Now {
        boot: boot(),
        wall: wall(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clocks_run() {
        let before = boot();
        assert!(before.0 > 0 && boot() >= before);
        assert!(wall() > WallTime(1_600_000_000_000_000));
    }
}
