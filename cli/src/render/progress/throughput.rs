//! Estimates the time left in a map from the rate at which its items finish.
//!
//! The rate is measured over the more recent half of what was observed. Items that finished before
//! the first observation do not count. Neither, after a while, does an untypical start: a burst of
//! cache hits or kept items, or a wait for workers.

use std::collections::VecDeque;

use dagmar_common::time::{Span, WallTime};

/// A shorter window, or one with fewer items, is no basis for an estimate.
const WINDOW_MIN: Span = Span(1_000_000);
const ITEMS_MIN: u32 = 2;
/// Samples closer together than this fraction of the observed time are merged.
const RESOLUTION: u64 = 64;

#[derive(Clone, Copy, Debug)]
struct Sample {
    at: WallTime,
    finished: u32,
}

#[derive(Debug, Default)]
pub struct Throughput {
    first: Option<Sample>,
    /// The observations at which the count had changed, from the start of the window.
    window: VecDeque<Sample>,
}

impl Throughput {
    /// Records the number of finished items, and how many steps are running concurrently.
    pub fn observe(&mut self, finished: u32, concurrency: u64, now: WallTime) {
        let sample = Sample { at: now, finished };
        let first = match (self.first, self.window.back()) {
            (_, Some(last)) if finished == last.finished => return,
            (Some(first), Some(last)) if finished > last.finished => first,
            // The first observation, or finished items are being retried.
            _ => {
                *self = Throughput {
                    first: Some(sample),
                    window: [sample].into(),
                };
                return;
            }
        };

        let time = now.since(first.at).0;
        let items = finished - first.finished;
        // Replace the last sample if it is very recent, so that the window stays small in a long
        // run.
        let previous = self.window.iter().nth_back(1);
        if previous.is_some_and(|previous| now.since(previous.at).0 < time / RESOLUTION) {
            self.window.pop_back();
        }
        self.window.push_back(sample);

        // Concurrent items finish in waves, and the rate within one wave is far too high.
        let enough_items = u64::from(items / 2).max(2 * concurrency);
        let can_start_window = |start: &Sample| {
            let span = now.since(start.at);
            let count = finished - start.finished;
            span >= WINDOW_MIN && (span.0 >= time / 2 || u64::from(count) >= enough_items)
        };

        while self.window.get(1).is_some_and(can_start_window) {
            self.window.pop_front();
        }
    }

    /// The time that `remaining` items will take; None if there is no basis for an estimate.
    pub fn time_left(&self, remaining: u32, now: WallTime) -> Option<Span> {
        let start = self.window.front()?;
        let last = self.window.back()?;
        let span = last.at.since(start.at);
        let items = last.finished - start.finished;
        let idle = now.since(last.at).0;
        let is_stalled = idle > 2 * span.0;
        if span < WINDOW_MIN || last.finished - self.first?.finished < ITEMS_MIN || is_stalled {
            return None;
        }

        let needed = span
            .0
            .saturating_mul(remaining.into())
            .checked_div(items.into())?;
        // Count down between completions. An estimate that has run out is not shown.
        (needed > idle).then(|| Span(needed - idle))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Observes a map ten times a second, and returns the seconds left at the end.
    fn seconds_left(
        total: u32,
        concurrency: u64,
        seconds: u32,
        finished_at_tenth: impl Fn(u32) -> u32,
    ) -> Option<u64> {
        let at = |tenth: u32| WallTime(i64::from(tenth) * 100_000);
        let mut throughput = Throughput::default();
        let end = seconds * 10;
        for tenth in 0..=end {
            throughput.observe(finished_at_tenth(tenth), concurrency, at(tenth));
            assert!(throughput.window.len() < 200, "memory is bounded");
        }
        let left = throughput.time_left(total - finished_at_tenth(end), at(end))?;
        Some((left.0 + 500_000) / 1_000_000)
    }

    #[test]
    fn a_steady_rate_is_extrapolated() {
        assert_eq!(seconds_left(100, 1, 30, |tenth| tenth / 10), Some(70));
        assert_eq!(
            seconds_left(1_000_000, 8, 3_600, |tenth| tenth * 10),
            Some(6_400)
        );
    }

    #[test]
    fn there_is_no_estimate_without_a_basis() {
        assert_eq!(seconds_left(100, 1, 60, |_| 0), None);
        assert_eq!(
            seconds_left(100, 1, 60, |tenth| tenth / 500),
            None,
            "one item"
        );
        assert_eq!(
            seconds_left(9_000, 1, 60, |tenth| tenth.min(100)),
            None,
            "stalled"
        );
    }

    #[test]
    fn items_that_finished_before_attaching_do_not_count() {
        assert_eq!(seconds_left(1_000, 1, 5, |_| 900), None);
        assert_eq!(
            seconds_left(1_000, 1, 5, |tenth| 900 + tenth / 10),
            Some(95)
        );
    }

    #[test]
    fn a_burst_of_cache_hits_is_forgotten() {
        let finished = |tenth: u32| (tenth * 45).min(900) + tenth.saturating_sub(20) / 100;
        assert_eq!(seconds_left(1_000, 1, 8, finished), None);
        assert_eq!(seconds_left(1_000, 1, 12, finished), Some(990));
    }

    #[test]
    fn a_wait_for_workers_is_forgotten() {
        let finished = |tenth: u32| tenth.saturating_sub(6_000) / 10;
        let left = seconds_left(100, 2, 630, finished);
        assert_eq!(left, Some(70));
    }

    #[test]
    fn the_estimate_counts_down_between_waves() {
        // Ten items at a time take a minute, and finish within two seconds of each other.
        let finished = |tenth: u32| tenth / 600 * 10 + (tenth % 600).saturating_sub(580) / 2;
        assert_eq!(seconds_left(100, 10, 60, finished), Some(540));
        assert_eq!(seconds_left(100, 10, 90, finished), Some(510));
    }

    #[test]
    fn retrying_finished_items_restarts_the_measurement() {
        let finished = |tenth: u32| {
            if tenth < 50 {
                tenth
            } else {
                10 + (tenth - 50) / 10
            }
        };
        assert_eq!(seconds_left(100, 1, 5, finished), None);
        assert_eq!(seconds_left(100, 1, 15, finished), Some(80));
    }
}
