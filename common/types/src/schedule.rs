//! Pipeline schedules: cron expressions, and the times at which they are due.
//!
//! The `croner` crate parses expressions and matches dates. This module restricts the syntax to
//! what Argo accepts too, and enumerates the times itself, with its own rules for
//! daylight saving.

use std::str::FromStr;

use croner::parser::CronParser;
use croner::time::days_in_month;
use croner::{CronPattern, Weekday};
use jiff::civil::Date;
use jiff::tz::TimeZone;

use crate::collections::SortedSet;
use crate::error::{Code, Error, sanitize};
use crate::time::{Span, WallTime};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule {
    pub cron: CronExpression,
    /// An IANA name such as `Europe/Oslo`; None for the time zone of the machine.
    pub time_zone: Option<String>,
}

/// Enough to find a time of the rarest schedule: the 29th of February on one particular weekday.
const SEARCHED_DAYS_MAX: usize = 41 * 366;

impl Schedule {
    pub fn new(cron: &str, zone: Option<String>) -> Result<Self, Error> {
        let cron = cron
            .parse()
            .map_err(|error: CronError| Error::from_cause(Code::Usage, error))?;
        if let Some(name) = &zone {
            time_zone(name)?;
        }
        Ok(Schedule {
            cron,
            time_zone: zone,
        })
    }

    /// The first time later than `after`.
    pub fn next_time(&self, after: WallTime) -> Option<WallTime> {
        self.times_after(after).next()
    }

    /// The latest time up to `now`.
    pub fn latest_time(&self, now: WallTime) -> Option<WallTime> {
        // Search short windows first: a schedule that fires every minute has too many times to
        // enumerate for years. The longest window is a little shorter than the search of
        // `times_after`, which starts at midnight, so that this search still reaches `now`.
        for days in [1, 32, 366, SEARCHED_DAYS_MAX as u64 - 2] {
            let start = now.minus(Span::from_secs(days * 24 * 3_600));
            let past_times = self.times_after(start).take_while(|time| *time <= now);
            if let Some(latest) = past_times.last() {
                return Some(latest);
            }
        }
        None
    }

    /// All times later than `after`, in order.
    ///
    /// When daylight saving starts, a skipped time fires an hour later. When it ends, a repeated
    /// time fires once, except in a schedule that fires every hour.
    pub fn times_after(&self, after: WallTime) -> impl Iterator<Item = WallTime> {
        let zone = self.zone();
        let today = zone.to_datetime(after.to_timestamp()).date();
        let days = today
            .series(jiff::Span::new().days(1))
            .take(SEARCHED_DAYS_MAX);
        let times = days.flat_map(move |day| self.times_on(day, &zone));
        times.filter(move |time| *time > after)
    }

    /// A time in the form for a run id: `20261224-0600`. A repeated local time ends in `b`.
    pub fn format_time(&self, time: WallTime) -> String {
        let zone = self.zone();
        let time = time.to_timestamp();
        let local = zone.to_datetime(time);
        let is_repeated = zone.to_timestamp(local).is_ok_and(|first| first != time);
        format!(
            "{}{}",
            local.strftime("%Y%m%d-%H%M"),
            if is_repeated { "b" } else { "" }
        )
    }

    fn zone(&self) -> TimeZone {
        let named = self
            .time_zone
            .as_deref()
            .and_then(|name| time_zone(name).ok());
        named.unwrap_or_else(TimeZone::system)
    }

    fn times_on(&self, day: Date, zone: &TimeZone) -> SortedSet<WallTime> {
        let year = day.year().into();
        let month = day.month().unsigned_abs().into();
        let day_of_month = day.day().unsigned_abs().into();
        let weekday = day.weekday().to_sunday_zero_offset().unsigned_abs().into();
        if !self.cron.matches_date(year, month, day_of_month, weekday) {
            return SortedSet::new();
        }

        let is_hourly = self.cron.0.hours.values().len() == 24;
        let instants = self.cron.times_of_day().flat_map(|(hour, minute)| {
            let time = zone.to_ambiguous_timestamp(day.at(hour as i8, minute as i8, 0, 0));
            let repeated = if is_hourly { time.later().ok() } else { None };
            [time.compatible().ok(), repeated]
        });
        instants.flatten().map(WallTime::from).collect()
    }
}

/// Looks up a time zone by its IANA name.
pub fn time_zone(name: &str) -> Result<TimeZone, Error> {
    TimeZone::get(name).map_err(|_| {
        Error::new(
            Code::Usage,
            format!("unknown time zone `{}`", sanitize(name)),
        )
        .with_help("use an IANA name such as `Europe/Oslo` or `UTC`")
    })
}

/// Five cron fields such as `0 6 * * MON-FRI`, or a shorthand such as `@daily`.
///
/// Schedules are also passed to Argo, so extensions of the standard syntax (`L`, `W`, `#`, seconds,
/// years) are rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CronExpression(Box<CronPattern>);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CronError {
    #[error("expected 5 cron fields (minute, hour, day, month, weekday), found {0}")]
    FieldCount(usize),
    #[error("invalid {name} `{text}`: use {allowed}, ascending ranges, lists or steps")]
    InvalidField {
        text: String,
        name: &'static str,
        allowed: &'static str,
    },
    #[error("the schedule never runs: the day does not exist in the given months")]
    NeverOccurs,
}

struct Field {
    name: &'static str,
    allowed: &'static str,
    /// The end of an open range such as `5/10`.
    last: u16,
    /// A longer step is an error: `*/90` does not mean every 90 minutes.
    max_step: u16,
}

const FIELDS: [Field; 5] = [
    Field {
        name: "minute",
        allowed: "0 to 59",
        last: 59,
        max_step: 59,
    },
    Field {
        name: "hour",
        allowed: "0 to 23",
        last: 23,
        max_step: 23,
    },
    Field {
        name: "day",
        allowed: "1 to 31",
        last: 31,
        max_step: 31,
    },
    Field {
        name: "month",
        allowed: "1 to 12 or JAN to DEC",
        last: 12,
        max_step: 12,
    },
    Field {
        name: "weekday",
        allowed: "0 to 7 or SUN to SAT",
        last: 6,
        max_step: 7,
    },
];

impl FromStr for CronExpression {
    type Err = CronError;

    fn from_str(text: &str) -> Result<Self, CronError> {
        // Expand a shorthand such as `@daily` to its five fields.
        let shorthand = if text.trim().starts_with('@') {
            CronParser::new().parse(text).ok()
        } else {
            None
        };
        let text = shorthand.as_ref().map_or(text, |cron| cron.as_str());
        let words: Vec<&str> = text.split_whitespace().collect();
        if words.len() != FIELDS.len() {
            return Err(CronError::FieldCount(words.len()));
        }

        let mut fields = Vec::new();
        for (index, word) in words.into_iter().enumerate() {
            let Some(field) = normalize(index, word) else {
                let Field { name, allowed, .. } = FIELDS[index];
                return Err(CronError::InvalidField {
                    text: word.to_owned(),
                    name,
                    allowed,
                });
            };
            fields.push(field);
        }

        // As in Vixie cron, either of day and weekday is enough, unless one starts with `*`.
        let day = &fields[2];
        let weekday = &fields[4];
        let needs_both = day.starts_with('*') || weekday.starts_with('*');
        let parser = CronParser::builder().dom_and_dow(needs_both).build();
        let cron = parser
            .parse(&fields.join(" "))
            .map_err(|_| CronError::NeverOccurs)?;
        if needs_both && !has_valid_date(&cron.pattern) {
            return Err(CronError::NeverOccurs);
        }
        Ok(Self(Box::new(cron.pattern)))
    }
}

/// Rewrites one field in the syntax that every cron accepts; None if it is invalid. The field is
/// parsed alone, because the errors of `croner` do not say which field is wrong.
fn normalize(index: usize, word: &str) -> Option<String> {
    let Field { last, max_step, .. } = FIELDS[index];
    let items = word.split(',').map(|item| match item.split_once('/') {
        Some((_, step)) if !step.parse().is_ok_and(|step: u16| step <= max_step) => None,
        // Not every cron accepts `5/10`, so write it as `5-59/10`.
        Some((first, step)) if !first.contains(['*', '-']) => {
            Some(format!("{first}-{last}/{step}"))
        }
        _ => Some(item.to_owned()),
    });
    let field = items.collect::<Option<Vec<_>>>()?.join(",");
    let mut isolated = ["*"; 5];
    isolated[index] = &field;
    let cron = CronParser::new().parse(&isolated.join(" ")).ok()?;
    let numeric = cron.as_str().split(' ').nth(index)?;
    // Names have become numbers by now, so any other character is an extension such as `L`.
    numeric
        .chars()
        .all(|c| c.is_ascii_digit() || "*,-/".contains(c))
        .then(|| numeric.to_owned())
}

/// Whether any selected day exists in any selected month, which is false for February 30. It is
/// enough to compare the lowest day with the longest month.
fn has_valid_date(pattern: &CronPattern) -> bool {
    const LEAP_YEAR: i32 = 2000;
    let months = pattern.months.values().into_iter();
    let longest = months
        .map(|month| days_in_month(LEAP_YEAR, month.into()))
        .max();
    pattern
        .days
        .values()
        .first()
        .is_some_and(|day| Some(u32::from(*day)) <= longest)
}

impl CronExpression {
    /// The five fields, with numbers in place of names.
    pub fn as_str(&self) -> &str {
        self.0.as_str()
    }

    /// The fields for a cron that does not accept 7 for Sunday, such as Argo's.
    pub fn with_sunday_as_zero(&self) -> String {
        let (others, weekdays) = self.as_str().rsplit_once(' ').unwrap_or_default();
        let mut ranges = weekdays
            .split(',')
            .filter_map(|item| item.split('/').next());
        if !ranges.any(|range| range.ends_with('7')) {
            return self.as_str().to_owned();
        }

        // A range such as `5-7` cannot end with 0, so list the parsed days, in which Sunday is 0.
        let weekdays: Vec<_> = self
            .0
            .days_of_week
            .values()
            .iter()
            .map(u16::to_string)
            .collect();
        format!("{others} {}", weekdays.join(","))
    }

    /// Sunday is weekday 0.
    pub fn matches_date(&self, year: i32, month: u32, day: u32, weekday: u32) -> bool {
        let weekday = Weekday::from_days_from_sunday(weekday);
        matches!(self.0.month_match(month), Ok(true))
            && matches!(self.0.day_match(year, month, day, weekday), Ok(true))
    }

    /// The hours and minutes on a matching date, in order.
    pub fn times_of_day(&self) -> impl Iterator<Item = (u16, u16)> {
        self.0.hours.values().into_iter().flat_map(move |hour| {
            let minutes = self.0.minutes.values();
            minutes.into_iter().map(move |minute| (hour, minute))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> CronExpression {
        text.parse().unwrap()
    }

    #[test]
    fn names_shorthands_and_open_ranges_are_normalized() {
        for (text, expected) in [
            ("0  6 * * MON-FRI", "0 6 * * 1-5"),
            ("@weekly", "0 0 * * 0"),
            ("*/20 8-10,12 * * *", "*/20 8-10,12 * * *"),
            ("5/30 * 1 jan,Feb *", "5-59/30 * 1 1,2 *"),
            ("0 0 1 * 5-7", "0 0 1 * 5-7"),
            ("0 0 */10 * 1", "0 0 */10 * 1"),
            ("0 0 * */5 1/2", "0 0 * */5 1-6/2"),
        ] {
            assert_eq!(parse(text).as_str(), expected);
        }
    }

    fn at(text: &str) -> WallTime {
        text.parse::<jiff::Timestamp>().unwrap().into()
    }

    fn in_oslo(cron: &str) -> Schedule {
        Schedule::new(cron, Some("Europe/Oslo".to_owned())).unwrap()
    }

    #[test]
    fn the_next_time_is_that_of_the_time_zone() {
        for (cron, now, expected) in [
            (
                "0 6 * * 1-5",
                "2026-12-18T04:59:00Z",
                "2026-12-18T05:00:00Z",
            ),
            (
                "0 6 * * 1-5",
                "2026-12-18T05:00:00Z",
                "2026-12-21T05:00:00Z",
            ),
            ("0 6 * * *", "2026-07-01T00:00:00Z", "2026-07-01T04:00:00Z"),
            ("0 1 29 2 *", "2026-12-18T00:00:00Z", "2028-02-29T00:00:00Z"),
            // 02:30 does not exist when daylight saving starts, and occurs twice when it ends.
            ("30 2 * * *", "2027-03-28T00:00:00Z", "2027-03-28T01:30:00Z"),
            ("30 2 * * *", "2026-10-25T00:30:00Z", "2026-10-26T01:30:00Z"),
        ] {
            assert_eq!(
                in_oslo(cron).next_time(at(now)),
                Some(at(expected)),
                "{cron} {now}"
            );
        }
    }

    #[test]
    fn an_hourly_schedule_fires_in_both_repeated_hours() {
        let schedule = in_oslo("0 * * * *");
        let times = schedule.times_after(at("2026-10-24T23:00:00Z")).take(3);
        let names: Vec<_> = times.map(|time| schedule.format_time(time)).collect();
        assert_eq!(names, ["20261025-0200", "20261025-0200b", "20261025-0300"]);
    }

    #[test]
    fn the_latest_time_is_found_at_any_distance() {
        for (cron, expected) in [
            ("* * * * *", "2026-12-24T06:30:00Z"),
            ("0 6 * * *", "2026-12-24T05:00:00Z"),
            ("0 1 1 1 *", "2026-01-01T00:00:00Z"),
            ("0 1 29 2 *", "2024-02-29T00:00:00Z"),
        ] {
            let latest = in_oslo(cron).latest_time(at("2026-12-24T06:30:00Z"));
            assert_eq!(latest, Some(at(expected)), "{cron}");
        }
    }

    #[test]
    fn translates_sunday_for_argo() {
        assert_eq!(parse("7 7 * * 5-7").with_sunday_as_zero(), "7 7 * * 0,5,6");
        assert_eq!(parse("7 7 * * 1-5").with_sunday_as_zero(), "7 7 * * 1-5");
    }

    #[test]
    fn rejects_invalid_and_unportable_expressions() {
        #[track_caller]
        fn check(text: &str, expected: &str) {
            let error = text.parse::<CronExpression>().unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
        check("6 * * MON", "found 4");
        check("0 0 6 * * MON", "found 6");
        check("@reboot", "found 1");
        check("60 * * * *", "invalid minute `60`: use 0 to 59");
        check(
            "0 6 * * MONDAY",
            "invalid weekday `MONDAY`: use 0 to 7 or SUN to SAT",
        );
        check("0 6 * * FRI-MON", "ascending ranges");
        check("*/0 * * * *", "invalid minute `*/0`");
        check("*/90 * * * *", "invalid minute `*/90`");
        check("0 0 30,31 2 *", "the schedule never runs");
        for day in ["+1", "L", "15W", "?"] {
            check(&format!("0 0 {day} * *"), "invalid day");
        }

        for weekday in ["+1", "5L", "FRI#2"] {
            check(&format!("0 0 * * {weekday}"), "invalid weekday");
        }
    }

    #[test]
    fn either_day_matches_unless_one_starts_with_a_star() {
        // 13 August 2027 is a Friday, and 13 September a Monday.
        let matches =
            |text, month, day, weekday| parse(text).matches_date(2027, month, day, weekday);
        assert!(matches("0 0 13 * FRI", 8, 13, 5) && matches("0 0 13 * FRI", 9, 13, 1));
        assert!(matches("0 0 13 * FRI", 8, 20, 5) && !matches("0 0 13 * FRI", 8, 21, 6));
        assert!(!matches("0 0 */2 * FRI", 9, 13, 1) && matches("0 0 */2 * FRI", 8, 13, 5));
        assert!(matches("0 0 * * 7", 8, 15, 0) && !matches("0 0 * 9 *", 8, 15, 0));
    }
}
