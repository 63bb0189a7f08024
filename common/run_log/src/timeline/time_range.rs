//! The time during which a set of steps ran.
//!
//! A diagram shows one duration for all items of a map. If some ran on Monday and a retry ran the
//! rest on Friday, that must not be four days, so the two groups are tracked separately.

use dagmar_types::time::WallTime;

use super::{end_time, generation_start, is_reported, latest_start_time, start_time};
use crate::{NodeRecord, RunRecord};

/// From the first start to the last end. Results that a retry has kept count only if no step ran
/// again, so that the pause before the retry is not included.
#[derive(Clone, Copy, Debug, Default)]
pub struct TimeRange {
    /// The steps that ran in the latest generation of the run.
    current: Bounds,
    /// The steps whose results are from earlier generations.
    kept: Bounds,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Bounds {
    start: Option<WallTime>,
    end: Option<WallTime>,
    /// Set while the bounds are those of one step, which is shown with its latest attempt alone.
    latest_attempt_start: Option<WallTime>,
}

impl Bounds {
    fn include(&mut self, other: Bounds) {
        if *self == Bounds::default() {
            self.latest_attempt_start = other.latest_attempt_start;
        } else if other != Bounds::default() {
            self.latest_attempt_start = None;
        }
        self.start = self.start.into_iter().chain(other.start).min();
        self.end = self.end.max(other.end);
    }
}

impl TimeRange {
    pub fn of(node: &NodeRecord, run: &RunRecord) -> TimeRange {
        let since = generation_start(run);
        let start = start_time(node, since).filter(|start| is_reported(*start));
        let is_decided = node.status.has_ended() && (start.is_some() || node.approval.is_some());
        let end = if is_decided { end_time(node) } else { None };
        let bounds = Bounds {
            start,
            end,
            latest_attempt_start: start.and(latest_start_time(node, since)),
        };
        // An approval has no start, so its end tells to which generation it belongs.
        if start.or(end).is_some_and(|time| time >= since) {
            TimeRange {
                current: bounds,
                ..TimeRange::default()
            }
        } else {
            TimeRange {
                kept: bounds,
                ..TimeRange::default()
            }
        }
    }

    pub fn include(&mut self, other: TimeRange) {
        self.current.include(other.current);
        self.kept.include(other.kept);
    }

    pub fn start(&self) -> Option<WallTime> {
        let bounds = self.bounds();
        bounds.latest_attempt_start.or(bounds.start)
    }

    /// The last end of a step that has ended.
    pub fn end(&self) -> Option<WallTime> {
        self.bounds().end
    }

    fn bounds(&self) -> Bounds {
        if self.current == Bounds::default() {
            self.kept
        } else {
            self.current
        }
    }
}
