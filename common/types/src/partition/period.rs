//! The lengths that a partition can have, which pipeline files give as `every`.

use std::fmt;

use bincode::{Decode, Encode};

use crate::time::Span;

const MINUTE: Span = Span::from_secs(60);
const HOUR_MINUTES: u64 = 60;
const DAY_MINUTES: u64 = 24 * HOUR_MINUTES;
const WEEK_MINUTES: u64 = 7 * DAY_MINUTES;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Period {
    Hour,
    Day,
    Week,
    Month,
    /// 2, 3, 4, 6, 8 or 12 hours on the local clock, counted from midnight. Like a day, such a
    /// period is longer or shorter when daylight saving starts or ends within it.
    Hours(u8),
    /// A number of minutes that divides an hour.
    Minutes(u8),
}

impl Period {
    /// Reads a word such as `day`, or a duration such as `4h`.
    pub fn parse(text: &str) -> Option<Period> {
        match text {
            "hour" => Some(Period::Hour),
            "day" => Some(Period::Day),
            "week" => Some(Period::Week),
            "month" => Some(Period::Month),
            _ => Period::of_length(Span::parse_with_unit(text)?),
        }
    }

    /// Returns None for a length that does not fit evenly into the calendar, such as five hours.
    pub fn of_length(length: Span) -> Option<Period> {
        if !length.0.is_multiple_of(MINUTE.0) {
            return None;
        }
        let minutes = length.0 / MINUTE.0;
        match minutes {
            HOUR_MINUTES => Some(Period::Hour),
            DAY_MINUTES => Some(Period::Day),
            WEEK_MINUTES => Some(Period::Week),
            _ if HOUR_MINUTES.is_multiple_of(minutes) => Some(Period::Minutes(minutes as u8)),
            _ if DAY_MINUTES.is_multiple_of(minutes) && minutes.is_multiple_of(HOUR_MINUTES) => {
                Some(Period::Hours((minutes / HOUR_MINUTES) as u8))
            }
            _ => None,
        }
    }

    /// The length when the clocks do not change. A month has none.
    pub fn usual_length(self) -> Option<Span> {
        let minutes = match self {
            Period::Minutes(minutes) => u64::from(minutes),
            Period::Hour => HOUR_MINUTES,
            Period::Hours(hours) => u64::from(hours) * HOUR_MINUTES,
            Period::Day => DAY_MINUTES,
            Period::Week => WEEK_MINUTES,
            Period::Month => return None,
        };
        Some(Span(minutes * MINUTE.0))
    }

    /// Reads a number of these periods, written as a number (`7`, `-1`) or as a duration (`7d`,
    /// `-4h`). Returns None unless it is a whole number of periods.
    pub fn parse_count(self, text: &str) -> Option<i32> {
        if let Ok(count) = text.parse() {
            return Some(count);
        }
        let magnitude = text.strip_prefix('-');
        let duration = Span::parse_with_unit(magnitude.unwrap_or(text))?;
        let length = self.usual_length()?;
        if !duration.0.is_multiple_of(length.0) {
            return None;
        }
        let count = i32::try_from(duration.0 / length.0).ok()?;
        Some(if magnitude.is_some() { -count } else { count })
    }

    /// Whether a period is labelled with a time, because its date does not identify it.
    pub fn is_shorter_than_day(self) -> bool {
        matches!(self, Period::Minutes(_) | Period::Hour | Period::Hours(_))
    }

    /// What a sentence calls one period: `day`, or `4h period`.
    pub fn noun(self) -> String {
        match self {
            Period::Hours(_) | Period::Minutes(_) => format!("{self} period"),
            _ => self.to_string(),
        }
    }
}

/// Writes the value of `every`.
impl fmt::Display for Period {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Period::Minutes(minutes) => write!(formatter, "{minutes}m"),
            Period::Hour => formatter.write_str("hour"),
            Period::Hours(hours) => write!(formatter, "{hours}h"),
            Period::Day => formatter.write_str("day"),
            Period::Week => formatter.write_str("week"),
            Period::Month => formatter.write_str("month"),
        }
    }
}
