//! The limit of open files: raised for the supervisor when it runs short, and restored for tasks.
//!
//! Each running task takes three files. Children inherit the limit and posix_spawn cannot change
//! it, so each child gets the original limit back right after its start.

use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::{Pid, Resource, Rlimit};

/// Files that spawn threads and the loop may open before the limit is checked again.
const HEADROOM: u64 = 32;

pub struct FileLimit {
    original: Rlimit,
    raised: AtomicBool,
}

impl FileLimit {
    pub fn current() -> Self {
        let original = rustix::process::getrlimit(Resource::Nofile);
        FileLimit {
            original,
            raised: AtomicBool::new(false),
        }
    }

    /// Raises the limit when it is nearly reached. The kernel hands out the lowest free descriptor,
    /// so the number of `newest` shows that at least so many files are open.
    pub fn ensure_capacity(&self, newest: &OwnedFd) {
        let number = u64::from(newest.as_raw_fd().unsigned_abs());
        let is_near_limit = self
            .original
            .current
            .is_some_and(|max| number + HEADROOM >= max);
        if is_near_limit && !self.raised.swap(true, Ordering::Relaxed) {
            let raised = Rlimit {
                current: self.original.maximum,
                ..self.original
            };
            // Raising the soft limit needs no privilege; if it fails, a start that finds no file
            // reports it.
            let _ = rustix::process::setrlimit(Resource::Nofile, raised);
        }
    }

    /// Gives a new process the original limit.
    pub fn restore_for(&self, pid: Pid) {
        if self.raised.load(Ordering::Relaxed) {
            // Fails if the process has ended or changed its user; then it keeps the raised limit.
            let _ = rustix::process::prlimit(Some(pid), Resource::Nofile, self.original);
        }
    }
}
