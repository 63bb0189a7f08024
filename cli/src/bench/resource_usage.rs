//! Measures for `dagmar bench` the CPU time of this process and of its exited children, and the
//! memory of this process.

use std::time::Duration;

/// User and system time at one moment.
#[derive(Clone, Copy, Debug)]
pub struct CpuTime(Duration);

impl CpuTime {
    /// Reads the time used so far. Children count only after they were waited for.
    pub fn now() -> CpuTime {
        CpuTime(used(libc::RUSAGE_SELF) + used(libc::RUSAGE_CHILDREN))
    }

    pub fn elapsed(self) -> Duration {
        CpuTime::now().0.saturating_sub(self.0)
    }
}

fn used(who: libc::c_int) -> Duration {
    let mut usage = std::mem::MaybeUninit::<libc::rusage>::zeroed();
    // SAFETY: the pointer refers to a complete rusage, which is valid when zeroed if the call
    // fails.
    let usage = unsafe {
        libc::getrusage(who, usage.as_mut_ptr());
        usage.assume_init()
    };
    to_duration(usage.ru_utime) + to_duration(usage.ru_stime)
}

fn to_duration(time: libc::timeval) -> Duration {
    Duration::from_secs(time.tv_sec.unsigned_abs())
        + Duration::from_micros(time.tv_usec.unsigned_abs())
}

/// Prepares a measurement of memory growth. The allocator gives up its free memory, because reusing
/// that would not show as growth.
pub fn trim_memory_and_reset_peak() {
    // SAFETY: malloc_trim takes no pointer and may be called at any time.
    unsafe { libc::malloc_trim(0) };
    // Writing 5 resets the peak; see proc(5). If that fails, the peak includes earlier use.
    let _ = std::fs::write("/proc/self/clear_refs", "5");
}

/// Resident memory, in bytes.
pub fn resident() -> u64 {
    process_status_bytes("VmRSS:").unwrap_or(0)
}

/// The peak of resident memory, in bytes.
pub fn resident_peak() -> u64 {
    process_status_bytes("VmHWM:").unwrap_or(0)
}

fn process_status_bytes(key: &str) -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let value = status.lines().find_map(|line| line.strip_prefix(key))?;
    let kib: u64 = value.trim().trim_end_matches(" kB").parse().ok()?;
    Some(kib << 10)
}
