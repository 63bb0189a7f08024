//! The delay between the attempts of a failing task.

use crate::time::Span;

/// The wait before attempt n + 1: `initial * 2^(n-1)`, capped at `max`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Backoff {
    pub initial: Span,
    pub max: Span,
}

impl Backoff {
    /// The wait after `failed_attempts` failures (at least 1).
    pub fn delay_after(&self, failed_attempts: u32) -> Span {
        let doublings = failed_attempts.saturating_sub(1);
        let delay = match 2_u64.checked_pow(doublings) {
            Some(factor) => self.initial.0.saturating_mul(factor),
            None => u64::MAX,
        };
        Span(delay.min(self.max.0))
    }
}
