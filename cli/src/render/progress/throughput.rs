//! Estimates the time left in a map from the rate at which its items finish.
//!
//! The rate is measured over the more recent half of what was observed. Items that finished before
//! the first observation do not count. Neither, after a while, does an untypical start: a burst of
//! cache hits or kept items, or a wait for workers.

use std::cmp::Ordering;
use std::collections::VecDeque;

use dagmar_types::time::{Span, WallTime};

/// A shorter window is no basis for an estimate.
const WINDOW_MIN: Span = Span(1_000_000);
/// An estimate requires that this many items have finished since the first observation.
const ITEMS_MIN: u32 = 2;
/// Samples closer together than the observed time divided by this number are merged.
const RESOLUTION: u64 = 64;

#[derive(Clone, Copy, Debug)]
struct Sample {
    at: WallTime,
    finished: u32,
}

#[derive(Debug, Default)]
pub struct Throughput {
    /// The first observation, which may have left the window.
    first: Option<Sample>,
    /// The recent observations from which the rate is computed. Each has more finished items than
    /// the one before it.
    window: VecDeque<Sample>,
}

impl Throughput {
    /// Records the number of finished items, and how many steps are running concurrently.
    pub fn observe(&mut self, finished: u32, concurrency: u64, now: WallTime) {
        let sample = Sample { at: now, finished };
        let (Some(first), Some(&last)) = (self.first, self.window.back()) else {
            self.restart(sample);
            return;
        };
        match finished.cmp(&last.finished) {
            // Finished items are being retried.
            Ordering::Less => self.restart(sample),
            Ordering::Equal => {}
            Ordering::Greater => {
                self.extend_window(first, sample);
                self.drop_old_samples(first, sample, concurrency);
            }
        }
    }

    fn restart(&mut self, sample: Sample) {
        self.first = Some(sample);
        self.window = [sample].into();
    }

    /// Appends `newest`. It replaces the last sample if even the sample before that is very recent,
    /// so that the window stays small in a long run.
    fn extend_window(&mut self, first: Sample, newest: Sample) {
        let spacing_min = newest.at.since(first.at).0 / RESOLUTION;
        let second_last = self.window.iter().nth_back(1);
        if second_last.is_some_and(|sample| newest.at.since(sample.at).0 < spacing_min) {
            self.window.pop_back();
        }
        self.window.push_back(newest);
    }

    /// Shortens the window for as long as it still covers half of the time or half of the items
    /// since `first`.
    fn drop_old_samples(&mut self, first: Sample, newest: Sample, concurrency: u64) {
        let enough_time = Span(newest.at.since(first.at).0 / 2);
        let observed_items = newest.finished - first.finished;
        // Concurrent items finish in waves, and the rate within one wave is far too high. So require
        // the items of at least two waves.
        let enough_items = u64::from(observed_items / 2).max(2 * concurrency);

        let can_start_window = |start: &Sample| {
            let span = newest.at.since(start.at);
            let items = u64::from(newest.finished - start.finished);
            span >= WINDOW_MIN && (span >= enough_time || items >= enough_items)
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
        let window_items = last.finished - start.finished;
        let observed_items = last.finished - self.first?.finished;
        let idle = now.since(last.at).0;
        let is_stalled = idle > 2 * span.0;
        if span < WINDOW_MIN || observed_items < ITEMS_MIN || is_stalled {
            return None;
        }

        let needed = span
            .0
            .saturating_mul(remaining.into())
            .checked_div(window_items.into())?;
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
