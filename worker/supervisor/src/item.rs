//! The state of an *item*: a task that runs in a process together with others.
//!
//! It has its own output and time limit. It cannot be signalled, so to stop it, `shared_processes`
//! asks the process to cancel it, and kills the process if that does not help.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use crate::output::TaskOutput;
use crate::protocol::{ExitCause, Started};
use crate::time_limit::TimeLimit;

pub struct Item {
    pub started: Started,
    pub output: TaskOutput,
    pub time_limit: TimeLimit,
    /// `Natural` until the item is asked to stop.
    pub cause: ExitCause,
    /// When its process is killed, once it was asked to stop.
    pub kill_at: Option<u64>,
    /// Whether another item has run out of time while it blocked their event loop. If this one
    /// times out too, that is not its own fault.
    pub was_blocked: bool,
    /// Its slot in a local pool.
    _lock: Option<Arc<OwnedFd>>,
}

impl Item {
    pub fn new(
        started: Started,
        output: TaskOutput,
        time_limit: TimeLimit,
        lock: Option<Arc<OwnedFd>>,
    ) -> Item {
        Item {
            started,
            output,
            time_limit,
            cause: ExitCause::Natural,
            kill_at: None,
            was_blocked: false,
            _lock: lock,
        }
    }

    /// When its timer must expire.
    pub fn due(&self) -> Option<u64> {
        if self.cause == ExitCause::Natural {
            self.time_limit.expires_at()
        } else {
            self.kill_at
        }
    }

    /// Notes a request to stop. The earliest deadline counts, and the first cause except for a kill.
    pub fn stop(&mut self, cause: ExitCause, kill_at: u64) {
        if self.cause == ExitCause::Natural || cause == ExitCause::Killed {
            self.cause = cause;
        }
        self.kill_at = Some(self.kill_at.map_or(kill_at, |at| at.min(kill_at)));
    }
}
