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
        let doubled = self
            .initial
            .0
            .checked_shl(failed_attempts.saturating_sub(1))
            .unwrap_or(u64::MAX);
        let doubled = if doubled >> failed_attempts.saturating_sub(1).min(63) == self.initial.0 {
            doubled
        } else {
            u64::MAX
        };
        Span(doubled.min(self.max.0))
    }
}
