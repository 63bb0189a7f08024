//! The state of a task that runs in a process together with others.
//!
//! It has its own output and time limit. It cannot be signalled, so to stop it, `shared_processes`
//! asks the process to cancel it, and kills the process if that does not help.
//!
//! Times are in microseconds since boot.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use crate::output::TaskOutput;
use crate::protocol::{ExitCause, Started};
use crate::time_limit::TimeLimit;

pub struct Item {
    pub(crate) started: Started,
    pub(crate) output: TaskOutput,
    pub(crate) time_limit: TimeLimit,
    /// `Natural` until the item is asked to stop.
    pub(crate) cause: ExitCause,
    /// When to kill the process if the item is still running. This is set by [`Item::stop`].
    pub(crate) kill_at: Option<u64>,
    /// Whether another item has run out of time while it blocked their event loop. If this one
    /// times out too, that is not its own fault.
    pub(crate) was_blocked: bool,
    /// Holds the item's slot in a pool of a local run, until the item is dropped.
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

    /// Returns the next deadline: the time limit, or the end of the grace period after a stop.
    pub fn due(&self) -> Option<u64> {
        if self.cause == ExitCause::Natural {
            self.time_limit.expires_at()
        } else {
            self.kill_at
        }
    }

    /// Records a request to stop. After several requests, the earliest deadline applies. The first
    /// cause is kept, unless a later request is a kill.
    pub fn stop(&mut self, cause: ExitCause, kill_at: u64) {
        if self.cause == ExitCause::Natural || cause == ExitCause::Killed {
            self.cause = cause;
        }
        self.kill_at = Some(self.kill_at.map_or(kill_at, |at| at.min(kill_at)));
    }
}
