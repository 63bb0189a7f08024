//! The processes that carry the mark of a supervisor, and their end when that supervisor is gone.

use std::time::{Duration, Instant};

use dagmar_supervisor::family;
use rustix::process::WaitOptions;

use super::Mark;

/// Kills every process that carries `mark`, and repeats that until none is left. Returns their
/// number.
pub fn kill_marked(mark: &Mark, within: Duration) -> usize {
    kill_all(within, |pid| is_marked(pid, mark))
}

pub(super) fn is_marked(pid: u32, mark: &Mark) -> bool {
    family::marks_of(pid).supervisor.as_deref() == Some(mark.0.as_bytes())
}

/// Whether a process is a supervisor or a guard; both end by themselves.
pub(super) fn is_helper(pid: u32) -> bool {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    line.starts_with(b"dagmar-supervisor\0") || line.starts_with(b"dagmar-guard\0")
}

/// Kills the processes that `is_meant` selects, with their descendants, until none is left.
/// Returns their number.
pub(super) fn kill_all(within: Duration, is_meant: impl Fn(u32) -> bool) -> usize {
    let give_up_at = Instant::now() + within;
    let mut killed = std::collections::BTreeSet::new();
    loop {
        let mut left = false;
        for root in family::everyone().filter(|pid| is_meant(*pid)) {
            for pid in family::tree(root) {
                left = true;
                killed.insert(pid);
                family::kill(pid);
            }
        }
        // As subreaper we may have inherited some of them; reap those that have ended.
        for pid in killed.iter().copied().filter_map(family::to_pid) {
            let _ = rustix::process::waitpid(Some(pid), WaitOptions::NOHANG);
        }
        if !left || Instant::now() >= give_up_at {
            return killed.len();
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}
