//! The supervisor's clocks: time since boot, used for all decisions, wall time and CPU time.

use rustix::time::{ClockId, Timespec, clock_gettime};

/// Microseconds since boot, suspended time included.
pub fn boot_us() -> u64 {
    u64::try_from(micros(clock_gettime(ClockId::Boottime))).unwrap_or(0)
}

/// Microseconds since 1970.
pub fn wall_us() -> i64 {
    micros(clock_gettime(ClockId::Realtime))
}

/// The CPU time of this thread, in microseconds.
pub fn thread_cpu_us() -> u64 {
    u64::try_from(micros(clock_gettime(ClockId::ThreadCPUTime))).unwrap_or(0)
}

fn micros(time: Timespec) -> i64 {
    time.tv_sec
        .saturating_mul(1_000_000)
        .saturating_add(time.tv_nsec / 1_000)
}

pub fn timespec(span_us: u64) -> Timespec {
    Timespec {
        tv_sec: (span_us / 1_000_000) as i64,
        tv_nsec: (span_us % 1_000_000 * 1_000) as i64,
    }
}
