//! Measures write and apply latency to decide how many agenda turns share a write.
//!
//! Work that is too large for one log entry (a run's `agenda`) advances by one turn for each entry.
//! If a disk write takes 8 ms and applying an entry 2 ms, four entries per write keep both busy.

use dagmar_types::time::{BootTime, Span};

/// The maximum number of agenda turns per write; new commands wait for all of them.
const TURNS_PER_WRITE_MAX: u64 = 16;

#[derive(Debug, Default)]
pub struct LatencyTracker {
    write_started_at: BootTime,
    mean_write: Span,
    mean_apply: Span,
}

impl LatencyTracker {
    pub fn on_write_started(&mut self, now: BootTime) {
        self.write_started_at = now;
    }

    pub fn on_write_finished(&mut self, now: BootTime) {
        self.mean_write = moving_average(
            self.mean_write,
            Span(now.0.saturating_sub(self.write_started_at.0)),
        );
    }

    pub fn on_applied(&mut self, started_at: BootTime, ended_at: BootTime) {
        self.mean_apply = moving_average(
            self.mean_apply,
            Span(ended_at.0.saturating_sub(started_at.0)),
        );
    }

    /// As many entries as are applied during one write, so that neither the disk nor the state
    /// machine waits for the other.
    pub fn turns_per_write(&self) -> u64 {
        (self.mean_write.0 / self.mean_apply.0.max(1)).clamp(1, TURNS_PER_WRITE_MAX)
    }
}

/// An exponential moving average with weight 1/4.
fn moving_average(average: Span, sample: Span) -> Span {
    Span((average.0 * 3 + sample.0) / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_disk_makes_turns_share_a_write_up_to_a_bound() {
        let mut latency = LatencyTracker::default();
        assert_eq!(latency.turns_per_write(), 1, "nothing is known yet");
        for _ in 0..20 {
            latency.on_write_started(BootTime(0));
            latency.on_write_finished(BootTime(8_000));
            latency.on_applied(BootTime(0), BootTime(1_000));
        }

        assert!(
            (6..=8).contains(&latency.turns_per_write()),
            "{}",
            latency.turns_per_write()
        );

        for _ in 0..20 {
            latency.on_applied(BootTime(0), BootTime(10));
        }
        assert_eq!(latency.turns_per_write(), TURNS_PER_WRITE_MAX);
    }
}
