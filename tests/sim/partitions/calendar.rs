//! The model's calendar, which uses neither the engine's calendar nor a time zone database.
//!
//! It knows UTC and Oslo, where the clocks go back on 27 October 2024 and forward on 30 March 2025.

use std::iter;
use std::ops::Range;

/// Microseconds since the start of Thursday, 24 October 2024 in UTC, or between two such times.
pub type Time = i64;

pub const MINUTE: Time = 60_000_000;
pub const HOUR: Time = 60 * MINUTE;
pub const DAY: Time = 24 * HOUR;
pub const THURSDAY: Time = 0;
pub const FRIDAY: Time = DAY;
pub const SATURDAY: Time = 2 * DAY;
pub const SUNDAY: Time = 3 * DAY;
pub const MONDAY: Time = 4 * DAY;
pub const TUESDAY: Time = 5 * DAY;
/// From a Thursday in October to the Thursday before the clocks go forward.
pub const UNTIL_SPRING: Time = 22 * 7 * DAY;
const WINTER_TIME: Range<Time> = SUNDAY + HOUR..SUNDAY + HOUR + UNTIL_SPRING;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Zone {
    Utc,
    Oslo,
}

/// Divides time into periods whose length on the local clock is a number of whole hours.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Periods {
    pub length: Time,
    pub zone: Zone,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Interval {
    pub start: Time,
    pub end: Time,
}

/// Fires once a day. Its time must not be in the hour that daylight saving skips or repeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cron {
    pub time_of_day: Time,
    pub skips_weekends: bool,
    pub zone: Zone,
}

impl Zone {
    fn local(self, time: Time) -> Time {
        match self {
            Zone::Utc => time,
            Zone::Oslo if WINTER_TIME.contains(&time) => time + HOUR,
            Zone::Oslo => time + 2 * HOUR,
        }
    }
}

impl Periods {
    pub fn containing(self, time: Time) -> Interval {
        let is_boundary = |time| self.zone.local(time) % self.length == 0;
        let mut start = time - time.rem_euclid(HOUR);
        let mut end = start + HOUR;
        while !is_boundary(start) {
            start -= HOUR;
        }
        while !is_boundary(end) {
            end += HOUR;
        }
        Interval { start, end }
    }

    /// The period that contains `time`, and all later ones.
    pub fn starting_with(self, time: Time) -> impl Iterator<Item = Interval> {
        let first = self.containing(time);
        iter::successors(Some(first), move |last| Some(self.containing(last.end)))
    }

    /// The period that is `count` periods later, or earlier if that is negative.
    pub fn shift(self, mut period: Interval, count: i32) -> Interval {
        for _ in 0..count.abs() {
            let neighbour = if count < 0 {
                period.start - 1
            } else {
                period.end
            };
            period = self.containing(neighbour);
        }
        period
    }
}

impl Interval {
    pub fn overlaps(self, other: Interval) -> bool {
        self.start < other.end && other.start < self.end
    }
}

impl Cron {
    pub fn first_at_or_after(self, time: Time) -> Time {
        let mut candidate = time + (self.time_of_day - time).rem_euclid(HOUR);
        while !self.fires_at(candidate) {
            candidate += HOUR;
        }
        candidate
    }

    fn fires_at(self, time: Time) -> bool {
        let local = self.zone.local(time);
        let is_weekend = (SATURDAY..MONDAY).contains(&local.rem_euclid(7 * DAY));
        local.rem_euclid(DAY) == self.time_of_day && !(is_weekend && self.skips_weekends)
    }
}
