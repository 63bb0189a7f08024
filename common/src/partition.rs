//! Partitions: the hours, days, weeks or months that runs are for.
//!
//! A partition is a number, so the state machine orders and counts partitions without a calendar,
//! and daylight saving can neither skip nor double one. [`Calendar`] converts numbers to times.

use std::ops::RangeInclusive;

use bincode::{Decode, Encode};
use jiff::civil::{Date, DateTime, date};
use jiff::tz::TimeZone;
use jiff::{Timestamp, Zoned};

use crate::context::Partition;
use crate::error::{Code, Error, sanitize};
use crate::graph::Partitioning;
use crate::schedule::time_zone;
use crate::time::WallTime;

const EPOCH: Date = date(1970, 1, 1);
/// The epoch was a Thursday, and weeks start on Monday.
const DAYS_INTO_FIRST_WEEK: i64 = 3;
const MONTH_BYTES: usize = "2026-12".len();
const DATE_BYTES: usize = "2026-12-01".len();
const HOUR_SECONDS: i64 = 3_600;
const DAY_SECONDS: i64 = 24 * HOUR_SECONDS;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Period {
    Hour = 1,
    Day = 2,
    Week = 3,
    Month = 4,
}

impl Period {
    pub const ALL: [Period; 4] = [Period::Hour, Period::Day, Period::Week, Period::Month];

    /// The keyword in pipeline files.
    pub fn as_str(self) -> &'static str {
        match self {
            Period::Hour => "hour",
            Period::Day => "day",
            Period::Week => "week",
            Period::Month => "month",
        }
    }
}

/// The number of periods since 1970. A date has the same number in every time zone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct PartitionNo(pub i32);

impl PartitionNo {
    pub fn next(self) -> Self {
        PartitionNo(self.0.saturating_add(1))
    }

    pub fn previous(self) -> Self {
        PartitionNo(self.0.saturating_sub(1))
    }
}

/// The first and the last second of a stretch of time.
struct Interval {
    first: Timestamp,
    last: Timestamp,
}

/// The partitions of one pipeline.
#[derive(Clone, Debug)]
pub struct Calendar<'a> {
    partitioning: &'a Partitioning,
    zone: TimeZone,
    /// The seconds by which the local hours start after those of UTC.
    hour_shift: i64,
}

impl<'a> Calendar<'a> {
    pub fn new(partitioning: &'a Partitioning) -> Result<Self, Error> {
        let zone = time_zone(&partitioning.time_zone)?;
        // In a zone such as UTC+05:30, hours start at half past. The shift is taken at a fixed date
        // (2026-01-01), so that all hours are equally long even if the offset changes.
        let reference = Timestamp::constant(1_767_225_600, 0);
        let hour_shift = (-i64::from(zone.to_offset(reference).seconds())).rem_euclid(HOUR_SECONDS);
        Ok(Calendar {
            partitioning,
            zone,
            hour_shift,
        })
    }

    pub fn partitioning(&self) -> &'a Partitioning {
        self.partitioning
    }

    /// The partition in which a time lies.
    pub fn containing(&self, time: WallTime) -> PartitionNo {
        self.containing_timestamp(time.to_timestamp())
    }

    /// The latest partition that has ended at this time.
    pub fn last_complete(&self, time: WallTime) -> PartitionNo {
        self.containing(time).previous()
    }

    /// The key, the start and the end of a partition; None if it is beyond the calendar.
    pub fn partition(&self, number: PartitionNo) -> Option<Partition> {
        let start = self.start(number)?;
        let end = self.start(number.next())?;
        Some(Partition {
            key: self.key(number),
            number: number.0,
            start_time: Some(start.timestamp().into()),
            end_time: Some(end.timestamp().into()),
        })
    }

    /// The first day of a partition, or for an hour its start: `2026-12-01T14:00:00+01:00`.
    /// A partition that is beyond the calendar has the key `#NUMBER`.
    pub fn key(&self, number: PartitionNo) -> String {
        let key = match self.partitioning.period {
            Period::Hour => self.start(number).map(|start| rfc3339(&start)),
            _ => self.first_day(number).map(|day| day.to_string()),
        };
        key.unwrap_or_else(|| format!("#{}", number.0))
    }

    /// The key in a form that suits a run id, such as `2026-10-25T02`. When daylight saving repeats
    /// an hour, the second one is `2026-10-25T02b`.
    pub fn short_key(&self, number: PartitionNo) -> String {
        let key = self.key_up_to_hour(number);
        if key == self.key_up_to_hour(number.previous()) {
            key + "b"
        } else {
            key
        }
    }

    /// Drops the minutes and all that follows them, and any `#`: a run id has neither `:` nor `#`.
    fn key_up_to_hour(&self, number: PartitionNo) -> String {
        let key = self.key(number);
        key.split(':').next().unwrap_or_default().replace('#', "")
    }

    /// The start of a partition in RFC 3339, with the local offset.
    pub fn start_text(&self, number: PartitionNo) -> Option<String> {
        self.start(number).map(|start| rfc3339(&start))
    }

    /// Reads the key of a partition, or another spelling of its start.
    pub fn parse(&self, text: &str) -> Result<PartitionNo, Error> {
        let start = self.parse_interval(text)?.first;
        let number = self.containing_timestamp(start);
        if self
            .start(number)
            .is_none_or(|actual| actual.timestamp() != start)
        {
            let name = &self.partitioning.name;
            let period = self.partitioning.period.as_str();
            let message = format!("{} is not the start of its {period}", sanitize(text));
            return Err(Error::new(Code::Usage, message)
                .with_help(format!("-p {name}={}", self.key(number))));
        }
        self.check_exists(number)
    }

    /// Like [`Self::parse`], but refuses a local hour that daylight saving skips or repeats.
    pub fn parse_exact(&self, text: &str) -> Result<PartitionNo, Error> {
        let number = self.parse(text)?;
        // Only a time with an offset parses as a `Timestamp`, and that is never ambiguous.
        let is_local_hour = self.partitioning.period == Period::Hour
            && text.len() > DATE_BYTES
            && text.parse::<Timestamp>().is_err();
        if is_local_hour
            && let Ok(time) = text.parse::<DateTime>()
            && self.zone.to_ambiguous_timestamp(time).is_ambiguous()
        {
            let name = &self.partitioning.name;
            let zone = &self.partitioning.time_zone;
            let message = format!(
                "daylight saving skips or repeats {} in {zone}",
                sanitize(text)
            );
            return Err(Error::new(Code::Usage, message).with_help(format!(
                "-p {name}={}    names the offset",
                self.key(number)
            )));
        }
        Ok(number)
    }

    /// Reads `FROM..TO`, or one date or time, as the partitions that it touches.
    pub fn parse_range(&self, text: &str) -> Result<RangeInclusive<PartitionNo>, Error> {
        let (from, to) = text.split_once("..").unwrap_or((text, text));
        let first = self.containing_timestamp(self.parse_interval(from)?.first);
        let last = self.containing_timestamp(self.parse_interval(to)?.last);
        if last < first {
            return Err(Error::new(
                Code::Usage,
                format!("{} ends before it starts", sanitize(text)),
            )
            .with_help(format!("{to}..{from}")));
        }
        Ok(self.check_exists(first)?..=self.check_exists(last)?)
    }

    fn check_exists(&self, number: PartitionNo) -> Result<PartitionNo, Error> {
        let key = self.key(number);
        let first = self.partitioning.first;
        if number < first {
            let message = format!("{key} is before the first partition, {}", self.key(first));
            return Err(Error::new(Code::Usage, message)
                .with_help("choose a later one, or move `from` of the pipeline's `partition`"));
        }

        match self.partition(number) {
            Some(_) => Ok(number),
            None => Err(Error::new(
                Code::Usage,
                format!("partition {key} is out of range"),
            )),
        }
    }

    /// Reads a month, a day, or an instant, which are told apart by the length of the text.
    fn parse_interval(&self, text: &str) -> Result<Interval, Error> {
        let interval = match text.len() {
            MONTH_BYTES => format!("{text}-01")
                .parse()
                .ok()
                .and_then(|first: Date| self.interval_of_days(first, first.last_of_month())),
            DATE_BYTES => text
                .parse()
                .ok()
                .and_then(|day| self.interval_of_days(day, day)),
            _ => self.parse_instant(text).map(|at| Interval {
                first: at,
                last: at,
            }),
        };

        interval.ok_or_else(|| {
            let Partitioning { name, first, .. } = self.partitioning;
            Error::new(
                Code::Usage,
                format!("invalid {name} \"{}\"", sanitize(text)),
            )
            .with_help(format!("write it like {}", self.key(*first)))
        })
    }

    /// A time without an offset is in the time zone of the calendar.
    fn parse_instant(&self, text: &str) -> Option<Timestamp> {
        if let Ok(timestamp) = text.parse() {
            return Some(timestamp);
        }
        let local: DateTime = text.parse().ok()?;
        Some(self.zone.to_zoned(local).ok()?.timestamp())
    }

    fn interval_of_days(&self, first: Date, last: Date) -> Option<Interval> {
        let end = self.midnight(last.tomorrow().ok()?)?;
        Some(Interval {
            first: self.midnight(first)?,
            last: Timestamp::from_second(end.as_second() - 1).ok()?,
        })
    }

    fn midnight(&self, day: Date) -> Option<Timestamp> {
        Some(day.to_zoned(self.zone.clone()).ok()?.timestamp())
    }

    fn containing_timestamp(&self, time: Timestamp) -> PartitionNo {
        let day = self.zone.to_datetime(time).date();
        let days = day.duration_since(EPOCH).as_secs().div_euclid(DAY_SECONDS);
        let number = match self.partitioning.period {
            Period::Hour => (time.as_second() - self.hour_shift).div_euclid(HOUR_SECONDS),
            Period::Day => days,
            Period::Week => (days + DAYS_INTO_FIRST_WEEK).div_euclid(7),
            Period::Month => i64::from(day.year() - EPOCH.year()) * 12 + i64::from(day.month()) - 1,
        };
        // The cast is lossless: the calendar has fewer than 10^8 hours before or after 1970.
        PartitionNo(number as i32)
    }

    fn first_day(&self, number: PartitionNo) -> Option<Date> {
        let number = i64::from(number.0);
        let span = jiff::Span::new();
        let since_epoch = match self.partitioning.period {
            Period::Hour => return None,
            Period::Day => span.try_days(number),
            Period::Week => span.try_days(7 * number - DAYS_INTO_FIRST_WEEK),
            Period::Month => span.try_months(number),
        };
        EPOCH.checked_add(since_epoch.ok()?).ok()
    }

    fn start(&self, number: PartitionNo) -> Option<Zoned> {
        if self.partitioning.period != Period::Hour {
            return self.first_day(number)?.to_zoned(self.zone.clone()).ok();
        }
        let second = i64::from(number.0) * HOUR_SECONDS + self.hour_shift;
        Some(
            Timestamp::from_second(second)
                .ok()?
                .to_zoned(self.zone.clone()),
        )
    }
}

fn rfc3339(time: &Zoned) -> String {
    time.strftime("%Y-%m-%dT%H:%M:%S%:z").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn partitioning(period: Period, zone: &str) -> Partitioning {
        Partitioning {
            name: "p".into(),
            period,
            first: PartitionNo(0),
            time_zone: zone.into(),
        }
    }

    fn keys(period: Period, zone: &str, range: &str) -> Vec<String> {
        let partitioning = partitioning(period, zone);
        let calendar = Calendar::new(&partitioning).unwrap();
        let range = calendar.parse_range(range).unwrap();
        let key = |number| {
            let key = calendar.key(number);
            let partition = calendar.partition(number).unwrap();
            assert_eq!(calendar.parse(&key).unwrap(), number);
            assert_eq!(calendar.containing(partition.start_time.unwrap()), number);
            assert_eq!(calendar.last_complete(partition.end_time.unwrap()), number);
            key
        };

        (range.start().0..=range.end().0)
            .map(PartitionNo)
            .map(key)
            .collect()
    }

    #[test]
    fn daylight_saving_neither_skips_nor_doubles_a_partition() {
        let oslo = |period, range| keys(period, "Europe/Oslo", range);
        let spring = oslo(Period::Hour, "2026-03-29");
        let autumn = oslo(Period::Hour, "2026-10-25");
        assert_eq!((spring.len(), autumn.len()), (23, 25));
        assert_eq!(
            spring[1..3],
            ["2026-03-29T01:00:00+01:00", "2026-03-29T03:00:00+02:00"]
        );

        let hours = Partitioning {
            name: "hour".into(),
            period: Period::Hour,
            first: PartitionNo(0),
            time_zone: "Europe/Oslo".into(),
        };
        let is_exact = |text| Calendar::new(&hours).unwrap().parse_exact(text).is_ok();
        assert!(!is_exact("2026-10-25T02:00") && !is_exact("2026-03-29T02"));
        assert!(is_exact("2026-10-25T03") && is_exact("2026-10-25T02:00:00+01:00"));
        assert_eq!(
            autumn[2..4],
            ["2026-10-25T02:00:00+02:00", "2026-10-25T02:00:00+01:00"]
        );
        assert_eq!(oslo(Period::Day, "2026-01..2026-12").len(), 365);
    }

    #[test]
    fn partitions_follow_the_local_calendar() {
        let hours = keys(Period::Hour, "Asia/Kolkata", "2026-12-01");
        assert_eq!((hours.len(), &*hours[0]), (24, "2026-12-01T00:00:00+05:30"));
        let range = "2026-12-31..2027-01-04";
        assert_eq!(
            keys(Period::Week, "UTC", range),
            ["2026-12-28", "2027-01-04"]
        );
        assert_eq!(
            keys(Period::Month, "America/Lima", range),
            ["2026-12-01", "2027-01-01"]
        );
    }

    #[test]
    fn only_the_start_of_an_existing_partition_names_it() {
        let weeks = partitioning(Period::Week, "UTC");
        let error = |text| Calendar::new(&weeks).unwrap().parse(text).unwrap_err();
        assert_eq!(error("2026-12-02").help, ["-p p=2026-11-30"]);
        assert!(
            error("1969-12-22")
                .message
                .contains("before the first partition")
        );
        assert!(error("tomorrow").message.starts_with("invalid p"));
    }
}
