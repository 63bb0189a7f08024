//! Retries with exponential backoff, up to a deadline. A run on Argo Workflows or Step Functions
//! has no daemon that could try again later, so its own process has to wait out an outage.

use std::time::{Duration, Instant};

use dagmar_api::Notices;
use dagmar_types::error::{Code, Error};

const FIRST_PAUSE: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(15);

/// The state of one series of retries. The user gets a warning before each pause.
pub struct Backoff<'a> {
    deadline: Instant,
    pause: Duration,
    notices: &'a Notices,
}

impl<'a> Backoff<'a> {
    pub fn new(timeout: Duration, notices: &'a Notices) -> Self {
        Backoff {
            deadline: Instant::now() + timeout,
            pause: FIRST_PAUSE,
            notices,
        }
    }

    /// Pauses before the next try. Returns false if the time is over.
    pub fn wait_after(&mut self, error: &Error) -> bool {
        let left = self.deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return false;
        }
        self.notices
            .warn(format!("{}; trying again", error.message));
        std::thread::sleep(self.pause.min(left));
        self.pause = PAUSE_MAX.min(self.pause * 2);
        true
    }

    /// Repeats `work` while the shared store is unavailable.
    pub fn retry<T>(&mut self, work: impl Fn() -> Result<T, Error>) -> Result<T, Error> {
        loop {
            match work() {
                Err(error) if error.code == Code::StoreUnavailable && self.wait_after(&error) => {}
                result => return result,
            }
        }
    }
}
