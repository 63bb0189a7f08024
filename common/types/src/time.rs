//! A type for every clock: log time for durations, wall time for the calendar, boot time for waits.
//!
//! Wall clocks jump and differ between machines, and a boot clock means nothing on another machine.
//! Log time is recorded in the Raft log, so all replicas agree on it. Separate types make it a
//! compile error to compare one clock with another.

use bincode::{Decode, Encode};

/// Log time: microseconds under any leader since the log started. Never goes back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct LogTime(pub u64);

/// Wall time: microseconds since 1970 by some machine's clock. For display, schedules, partitions
/// and deadlines; never for leases or the order of events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct WallTime(pub i64);

/// Microseconds of one machine's CLOCK_BOOTTIME, for waits on that machine only.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BootTime(pub u64);

/// The two clocks of a machine, read together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    pub boot: BootTime,
    pub wall: WallTime,
}

/// A duration in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Span(pub u64);

impl Span {
    pub const fn from_millis(millis: u64) -> Self {
        Span(millis * 1_000)
    }

    pub const fn from_secs(secs: u64) -> Self {
        Span(secs * 1_000_000)
    }

    /// Reads `90s`, `5m`, `2h`, `1d` or `500ms`; a number without a unit means seconds.
    pub fn parse(text: &str) -> Option<Self> {
        let digits = text.bytes().take_while(u8::is_ascii_digit).count();
        let (number, unit) = text.split_at(digits);
        if number.is_empty() {
            return None;
        }

        let micros = match unit {
            "ms" => 1_000,
            "" | "s" => 1_000_000,
            "m" => 60_000_000,
            "h" => 3_600_000_000,
            "d" => 24 * 3_600_000_000,
            _ => return None,
        };

        // A number with too many digits is well-formed, but above every limit.
        let number: u64 = number.parse().unwrap_or(u64::MAX);
        Some(Span(number.saturating_mul(micros)))
    }

    /// Like [`Span::parse`], but requires a unit. Retention settings delete data permanently, and a
    /// user may well mean days by a bare number.
    pub fn parse_with_unit(text: &str) -> Option<Self> {
        let has_unit = text.ends_with(|last: char| last.is_ascii_alphabetic());
        if has_unit { Span::parse(text) } else { None }
    }

    /// Formats in the largest unit that leaves no remainder: `90s`, `2h`.
    pub fn to_exact_text(self) -> String {
        let units = [
            ("h", 3_600_000_000),
            ("m", 60_000_000),
            ("s", 1_000_000),
            ("ms", 1_000),
        ];
        for (unit, micros) in units {
            if self.0.is_multiple_of(micros) {
                return format!("{}{unit}", self.0 / micros);
            }
        }
        format!("{}µs", self.0)
    }

    pub fn as_std(self) -> std::time::Duration {
        std::time::Duration::from_micros(self.0)
    }
}

impl From<std::time::Duration> for Span {
    fn from(duration: std::time::Duration) -> Self {
        Span(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX))
    }
}

impl std::ops::Add<Span> for LogTime {
    type Output = LogTime;

    fn add(self, span: Span) -> LogTime {
        LogTime(self.0.saturating_add(span.0))
    }
}

impl std::ops::Add<Span> for BootTime {
    type Output = BootTime;

    fn add(self, span: Span) -> BootTime {
        BootTime(self.0.saturating_add(span.0))
    }
}

impl From<jiff::Timestamp> for WallTime {
    fn from(time: jiff::Timestamp) -> Self {
        WallTime(time.as_microsecond())
    }
}

impl WallTime {
    pub fn plus(self, span: Span) -> Self {
        WallTime(self.0.saturating_add_unsigned(span.0))
    }

    /// The civil time in UTC: year, month, day, hour, minute, second, microsecond.
    ///
    /// This is Howard Hinnant's `civil_from_days`. It counts in eras of 400 years, and starts each
    /// year in March, so that a leap day is the last day of its year.
    pub fn civil(self) -> (i64, u8, u8, u8, u8, u8, u32) {
        const DAY: i64 = 86_400_000_000;
        // Count from 0000-03-01, which is 719,468 days before 1970. An era has 146,097 days.
        let days = self.0.div_euclid(DAY) + 719_468;
        let rest = self.0.rem_euclid(DAY);
        let era = days.div_euclid(146_097);
        let day_of_era = days.rem_euclid(146_097);
        let year_of_era =
            (day_of_era - day_of_era / 1_460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
        let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
        let months_since_march = (5 * day_of_year + 2) / 153;
        let day = day_of_year - (153 * months_since_march + 2) / 5 + 1;
        let month = (months_since_march + 2) % 12 + 1;
        let year = era * 400 + year_of_era + i64::from(month <= 2);
        let seconds = rest / 1_000_000;
        let hour = (seconds / 3_600) as u8;
        let minute = (seconds / 60 % 60) as u8;
        let second = (seconds % 60) as u8;
        let micros = (rest % 1_000_000) as u32;
        (year, month as u8, day as u8, hour, minute, second, micros)
    }

    /// RFC 3339 in UTC with milliseconds: `2026-11-20T10:02:11.412Z`.
    pub fn rfc3339(self) -> String {
        let (year, month, day, hour, minute, second, micros) = self.civil();
        let millis = micros / 1_000;
        format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{millis:03}Z")
    }

    /// RFC 3339 in UTC with whole seconds: `2026-11-20T10:02:11Z`.
    pub fn rfc3339_seconds(self) -> String {
        self.to_timestamp()
            .strftime("%Y-%m-%dT%H:%M:%SZ")
            .to_string()
    }

    /// Times beyond the calendar become its first or last instant.
    pub fn to_timestamp(self) -> jiff::Timestamp {
        let bound = if self.0 < 0 {
            jiff::Timestamp::MIN
        } else {
            jiff::Timestamp::MAX
        };
        jiff::Timestamp::from_microsecond(self.0).unwrap_or(bound)
    }

    pub fn minus(self, span: Span) -> Self {
        WallTime(self.0.saturating_sub_unsigned(span.0))
    }

    /// The time since `earlier`; 0 if the clock was set back in between.
    pub fn since(self, earlier: WallTime) -> Span {
        Span(u64::try_from(self.0.saturating_sub(earlier.0)).unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wall_time_is_formatted_in_utc() {
        let check = |micros, text: &str| assert_eq!(WallTime(micros).rfc3339(), text);
        check(0, "1970-01-01T00:00:00.000Z");
        check(-1, "1969-12-31T23:59:59.999Z");
        check(951_782_400_000_000, "2000-02-29T00:00:00.000Z");
        check(1_702_656_531_869_129, "2023-12-15T16:08:51.869Z");
        check(4_107_542_400_000_000, "2100-03-01T00:00:00.000Z");
    }

    #[test]
    fn durations_are_parsed_with_units() {
        let check = |text, millis: Option<u64>| {
            assert_eq!(Span::parse(text), millis.map(Span::from_millis), "{text}");
        };
        check("5", Some(5_000));
        check("90s", Some(90_000));
        check("5m", Some(300_000));
        check("2h", Some(7_200_000));
        check("1d", Some(86_400_000));
        check("500ms", Some(500));
        check("-3s", None);
        check("1y", None);
        check("s", None);
        check("1.5h", None);
        assert_eq!(Span::parse("99999999999999999999d"), Some(Span(u64::MAX)));
    }
}
