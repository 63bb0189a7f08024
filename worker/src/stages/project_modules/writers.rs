//! When the steps of a run may have written files. When it forgets, it suspects more.

use std::collections::{HashMap, VecDeque};
use std::ops::RangeInclusive;

use dagmar_common::ids::{Digest, Fence};

/// Nanoseconds since 1970, as in the timestamps of files.
pub type Nanos = i64;
type Period = RangeInclusive<Nanos>;

/// For each step. Beyond that, the two oldest are merged.
const PERIODS_MAX: usize = 1_024;
/// Beyond that, the oldest attempt counts as untraced.
const TRACED_MAX: usize = 65_536;

/// Steps are named by their wildcard paths, so that the items of a map are one step.
#[derive(Default)]
pub struct Writers {
    running: HashMap<Fence, Writer>,
    untraced: HashMap<String, VecDeque<Period>>,
    /// When the first attempt of each importing step began.
    first_starts: HashMap<String, Nanos>,
    /// In the order of their ends. The traces are loaded only if a file changed meanwhile.
    traced: VecDeque<(Writer, Nanos, Digest)>,
}

struct Writer {
    step: String,
    began: Nanos,
    /// From when on the attempt ran programs whose writes only a trace would show.
    unobserved_since: Option<Nanos>,
}

/// The attempts that may have written a file.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Suspects {
    pub has_untraced: bool,
    /// Each trace, and whether its attempt would be a suspect without it.
    pub traced: Vec<(Digest, bool)>,
}

impl Writers {
    pub fn begin(&mut self, fence: Fence, step: String, now: Nanos) {
        self.running.insert(
            fence,
            Writer {
                step,
                began: now,
                unobserved_since: None,
            },
        );
    }

    pub fn may_import(&mut self, step: String, now: Nanos) {
        self.first_starts.entry(step).or_insert(now);
    }

    pub fn may_write(&mut self, fence: Fence, step: String, now: Nanos) {
        let writer = Writer {
            step,
            began: now,
            unobserved_since: None,
        };
        self.running
            .entry(fence)
            .or_insert(writer)
            .unobserved_since
            .get_or_insert(now);
    }

    pub fn end(&mut self, fence: Fence, trace: Option<Digest>, now: Nanos) {
        let Some(writer) = self.running.remove(&fence) else {
            return;
        };
        if let Some(trace) = trace {
            self.traced.push_back((writer, now, trace));
            if self.traced.len() > TRACED_MAX
                && let Some((oldest, ended, _)) = self.traced.pop_front()
            {
                self.add_period(oldest.step, oldest.began..=ended);
            }
        } else if let Some(since) = writer.unobserved_since {
            self.add_period(writer.step, since..=now);
        }
    }

    /// Who may have written in `period`, for the attempt `fence` of `step`. Besides that attempt,
    /// only steps that can precede it are suspects, or a map would see every edit made while any
    /// program runs.
    pub fn during(&self, period: Period, fence: Fence, step: &str) -> Suspects {
        let overlaps = |start: Nanos, end: Nanos| start <= *period.end() && *period.start() <= end;
        let was_unobserved = |writer: &Writer, end| {
            writer
                .unobserved_since
                .is_some_and(|since| overlaps(since, end))
        };
        let first_start = self.first_starts.get(step).copied().unwrap_or(Nanos::MAX);
        let may_precede = |other: &str, end: Nanos| {
            other != step && (end <= first_start || repeats_together(other, step))
        };
        let mut ended = self.untraced.iter().flat_map(|(other, periods)| {
            periods
                .iter()
                .filter(move |period| may_precede(other, *period.end()))
        });
        let has_untraced = self
            .running
            .get(&fence)
            .is_some_and(|writer| was_unobserved(writer, Nanos::MAX))
            || ended.any(|interval| overlaps(*interval.start(), *interval.end()));
        let traced = self
            .traced
            .iter()
            .filter(|(writer, end, _)| overlaps(writer.began, *end));
        let traced = traced.map(|(writer, end, trace)| {
            (
                *trace,
                may_precede(&writer.step, *end) && was_unobserved(writer, *end),
            )
        });
        Suspects {
            has_untraced,
            traced: traced.collect(),
        }
    }

    fn add_period(&mut self, step: String, period: Period) {
        let union = |a: &Period, b: &Period| *a.start().min(b.start())..=*a.end().max(b.end());
        let periods = self.untraced.entry(step).or_default();
        match periods.back_mut() {
            Some(last) if period.start() <= last.end() => *last = union(last, &period),
            _ => periods.push_back(period),
        }
        if periods.len() > PERIODS_MAX
            && let Some(oldest) = periods.pop_front()
            && let Some(next) = periods.front_mut()
        {
            *next = union(&oldest, next);
        }
    }
}

/// Whether two steps are in the same map or loop, where they take turns.
fn repeats_together(first: &str, second: &str) -> bool {
    first
        .split_once('*')
        .zip(second.split_once('*'))
        .is_some_and(|(a, b)| a.0 == b.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_suspected(writers: &Writers, time: Nanos, fence: u64, step: &str) -> bool {
        writers.during(time..=time, Fence(fence), step).has_untraced
    }

    #[test]
    fn an_attempt_is_suspected_by_itself_and_by_later_steps() {
        let mut writers = Writers::default();
        writers.may_write(Fence(1), "each.*.fit".into(), 10);
        assert!(!is_suspected(&writers, 9, 1, "each.*.fit"));
        assert!(is_suspected(&writers, 15, 1, "each.*.fit"));
        assert!(!is_suspected(&writers, 15, 3, "report"));
        assert!(!is_suspected(&writers, 15, 2, "each.*.fit"));
        writers.end(Fence(1), None, 20);
        assert!(is_suspected(&writers, 15, 3, "report"));
        assert!(!is_suspected(&writers, 21, 3, "report"));
        assert!(!is_suspected(&writers, 15, 2, "each.*.fit"));
    }

    #[test]
    fn a_step_that_runs_beside_a_map_is_no_suspect_for_its_later_items() {
        let mut writers = Writers::default();
        writers.may_write(Fence(1), "download".into(), 10);
        writers.may_import("each.*.fit".into(), 12);
        writers.end(Fence(1), None, 20);
        writers.may_write(Fence(2), "each.*.generate".into(), 30);
        writers.end(Fence(2), None, 40);
        assert!(!is_suspected(&writers, 15, 3, "each.*.fit"));
        assert!(is_suspected(&writers, 35, 3, "each.*.fit"));
    }

    #[test]
    fn a_trace_replaces_the_suspicion_and_covers_the_preparation() {
        let mut writers = Writers::default();
        let trace = Digest::of(b"trace");
        writers.begin(Fence(1), "make".into(), 5);
        writers.may_write(Fence(1), "make".into(), 10);
        writers.end(Fence(1), Some(trace), 20);
        let at = |time| writers.during(time..=time, Fence(2), "use");
        assert_eq!(
            at(7),
            Suspects {
                has_untraced: false,
                traced: vec![(trace, false)]
            }
        );
        assert_eq!(
            at(15),
            Suspects {
                has_untraced: false,
                traced: vec![(trace, true)]
            }
        );
        assert_eq!(at(21), Suspects::default());
    }

    #[test]
    fn old_attempts_are_merged_and_stay_suspects() {
        let mut writers = Writers::default();
        let count = (TRACED_MAX + 2 * PERIODS_MAX) as u64;
        for attempt in 0..count {
            let began = attempt as Nanos * 10;
            writers.begin(Fence(attempt), "make".into(), began);
            writers.end(Fence(attempt), Some(Digest::default()), began + 5);
        }

        assert_eq!(
            (writers.traced.len(), writers.untraced["make"].len()),
            (TRACED_MAX, PERIODS_MAX)
        );
        assert!(is_suspected(&writers, 3, count, "use"));

        let last_merged = (2 * PERIODS_MAX as Nanos - 1) * 10;
        assert!(is_suspected(&writers, last_merged, count, "use"));
        assert!(!is_suspected(&writers, last_merged - 1, count, "use"));
    }
}
