//! Computes log time, the monotonic clock with which a leader stamps its entries. The state
//! machine measures its timeouts in it, so all replicas see them expire at the same entry.

use dagmar_types::time::{BootTime, LogTime, Span};

/// Log time under one leader: its value before the term, plus the time since this leader started.
///
/// Log time is paused between leaders, so no deadline expires while nobody could have met it.
#[derive(Clone, Copy, Debug)]
pub struct LogClock {
    base: LogTime,
    since: BootTime,
    latest: LogTime,
}

impl LogClock {
    /// `base` is the log time after all entries before this leader's first; `since` is the boot
    /// time at which the leadership started.
    pub fn new(base: LogTime, since: BootTime) -> Self {
        LogClock {
            base,
            since,
            latest: base,
        }
    }

    /// Log time now; never earlier than a time returned before, whatever the clock does.
    pub fn now(&mut self, boot_time: BootTime) -> LogTime {
        let elapsed = Span(boot_time.0.saturating_sub(self.since.0));
        self.latest = self.latest.max(self.base + elapsed);
        self.latest
    }

    /// The time left until `deadline`; zero once it has passed.
    pub fn until(&self, deadline: LogTime, boot_time: BootTime) -> Span {
        let elapsed = boot_time.0.saturating_sub(self.since.0);
        let total = deadline.0.saturating_sub(self.base.0);
        Span(total.saturating_sub(elapsed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_time_is_the_base_plus_the_time_under_this_leader() {
        let at = |seconds| BootTime(Span::from_secs(seconds).0);
        let mut clock = LogClock::new(LogTime(500), at(1_000));
        assert_eq!(clock.now(at(1_000)), LogTime(500));
        assert_eq!(clock.now(at(1_002)), LogTime(2_000_500));
        assert_eq!(
            clock.now(at(1_001)),
            LogTime(2_000_500),
            "it does not go back"
        );
        assert_eq!(clock.now(at(900)), LogTime(2_000_500));

        let deadline = LogTime(3_000_500);
        assert_eq!(clock.until(deadline, at(1_002)), Span::from_secs(1));
        assert_eq!(clock.until(deadline, at(1_009)), Span(0));
    }

    #[test]
    fn log_time_resumes_where_the_last_leader_stopped() {
        let mut first = LogClock::new(LogTime(0), BootTime(10_000_000));
        let stopped = first.now(BootTime(15_000_000));
        let mut second = LogClock::new(stopped, BootTime(9_999_000_000));
        assert_eq!(second.now(BootTime(9_999_000_000)), LogTime(5_000_000));
    }
}
