//! Converts between the numbers of a pipeline's periods, their times, and their labels.
//!
//! The label of a period is the value of its parameter, such as `2026-12-01`. The conversions need
//! the host's time zone database, so the replicated state machine must not use them.
//!
//! Periods are numbered from 1970. One whose time cannot be represented is out of range.

use std::ops::RangeInclusive;

use jiff::civil::{Date, DateTime, date};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, Zoned};

use super::{PartitionId, PartitionNo, PartitionRange, Partitioning, Period};
use crate::context::Partition;
use crate::error::{Code, Error, sanitize};
use crate::ids::RunId;
use crate::limits::RUN_ID_BYTES_MAX;
use crate::schedule::time_zone;
use crate::time::WallTime;

const EPOCH: Date = date(1970, 1, 1);
/// The epoch was a Thursday, and weeks start on Monday.
const DAYS_INTO_FIRST_WEEK: i64 = 3;
const MONTH_BYTES: usize = "2026-12".len();
const DATE_BYTES: usize = "2026-12-01".len();
/// A later run of the same partition gets a number after the id.
const RUN_ID_SUFFIX_BYTES: usize = 5;
const HOUR_SECONDS: i64 = 3_600;
const DAY_SECONDS: i64 = 24 * HOUR_SECONDS;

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

    /// When a period starts; None if it is out of range.
    pub fn start_time(&self, number: PartitionNo) -> Option<WallTime> {
        Some(self.start(number)?.timestamp().into())
    }

    /// When the next period starts; None if it is out of range.
    pub fn end_time(&self, number: PartitionNo) -> Option<WallTime> {
        self.start_time(number.next())
    }

    /// What a run records about its partitions; None if they are out of range.
    pub fn partition(&self, range: &PartitionRange) -> Option<Partition> {
        let key = match range.to_single() {
            Some(id) => self.label(id.number),
            None => self.range_label(range),
        };
        Some(Partition {
            key,
            number: range.first.0,
            further_periods: range.last.0.abs_diff(range.first.0),
            start_time: Some(self.start_time(range.first)?),
            end_time: Some(self.end_time(range.last)?),
            dimension_key: range.key.as_ref().map(ToString::to_string),
        })
    }

    /// `FIRST..LAST`, even for a single period.
    pub fn range_label(&self, range: &PartitionRange) -> String {
        format!("{}..{}", self.label(range.first), self.label(range.last))
    }

    /// The first day of a period, or the start of a shorter one: `2026-12-01T14:00:00+01:00`. A
    /// period that is out of range has the label `#NUMBER`.
    pub fn label(&self, number: PartitionNo) -> String {
        let label = if self.partitioning.period.is_shorter_than_day() {
            self.start_text(number)
        } else {
            self.first_day(number).map(|day| day.to_string())
        };
        label.unwrap_or_else(|| format!("#{}", number.0))
    }

    /// The name that people see: `2026-12-01`, or with a key `2026-12-01/acme`.
    pub fn name(&self, id: &PartitionId) -> String {
        let label = self.label(id.number);
        match &id.key {
            Some(key) => format!("{label}/{key}"),
            None => label,
        }
    }

    /// The id for a run of a deployed pipeline, such as `usage-2026-10-25T02-acme`. When daylight
    /// saving repeats an hour, the second one is `2026-10-25T02b`.
    pub fn run_id(&self, pipeline: &str, range: &PartitionRange) -> RunId {
        let mut id = format!("{pipeline}-{}", self.short_label(range.first));
        if range.last != range.first {
            id = format!("{id}-to-{}", self.short_label(range.last));
        }
        if let Some(key) = &range.key {
            id = format!("{id}-{key}");
        }
        id.truncate(id.floor_char_boundary(RUN_ID_BYTES_MAX - RUN_ID_SUFFIX_BYTES));
        RunId::new(&id)
    }

    fn short_label(&self, number: PartitionNo) -> String {
        let Some(start) = self.start(number) else {
            return number.0.to_string();
        };
        let format = match self.partitioning.period {
            Period::Minutes(_) => "%Y-%m-%dT%H%M",
            Period::Hour | Period::Hours(_) => "%Y-%m-%dT%H",
            Period::Day | Period::Week | Period::Month => return self.label(number),
        };
        let first_occurrence = self.zone.to_timestamp(start.datetime());
        let is_repeated = first_occurrence.is_ok_and(|first| first != start.timestamp());
        let suffix = if is_repeated { "b" } else { "" };
        format!("{}{suffix}", start.strftime(format))
    }

    /// The periods of this calendar that share some time with these periods of another one.
    pub fn overlapping(
        &self,
        other: &Calendar<'_>,
        periods: RangeInclusive<PartitionNo>,
    ) -> RangeInclusive<PartitionNo> {
        if self.partitioning.has_same_periods(other.partitioning) {
            return periods;
        }
        let start = other.clamped_start(*periods.start());
        let end = other.clamped_start(periods.end().next());
        let last_second = Timestamp::from_second(end.as_second() - 1).unwrap_or(end);
        self.containing_timestamp(start)..=self.containing_timestamp(last_second)
    }

    /// The start of a partition in RFC 3339, with the local offset.
    pub fn start_text(&self, number: PartitionNo) -> Option<String> {
        self.start(number).map(|start| rfc3339(&start))
    }

    /// Reads the label of a period, or another spelling of its start.
    pub fn parse(&self, text: &str) -> Result<PartitionNo, Error> {
        let start = self.parse_interval(text)?.first;
        let number = self.containing_timestamp(start);
        if self
            .start(number)
            .is_none_or(|actual| actual.timestamp() != start)
        {
            let name = &self.partitioning.name;
            let period = self.partitioning.period.noun();
            let message = format!("{} is not the start of its {period}", sanitize(text));
            return Err(Error::new(Code::Usage, message)
                .with_help(format!("-p {name}={}", self.label(number))));
        }
        self.check_exists(number)
    }

    /// Like [`Self::parse`], but refuses a local hour that daylight saving skips or repeats.
    pub fn parse_exact(&self, text: &str) -> Result<PartitionNo, Error> {
        let number = self.parse(text)?;
        // Only a time with an offset parses as a `Timestamp`, and that is never ambiguous.
        let is_local_hour = self.partitioning.period.is_shorter_than_day()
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
                self.label(number)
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
        let label = self.label(number);
        let first = self.partitioning.first;
        if number < first {
            let message = format!(
                "{label} is before the first partition, {}",
                self.label(first)
            );
            return Err(Error::new(Code::Usage, message)
                .with_help("choose a later one, or move `from` of the pipeline's `partition`"));
        }

        match self.end_time(number) {
            Some(_) => Ok(number),
            None => Err(Error::new(
                Code::Usage,
                format!("partition {label} is out of range"),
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
            .with_help(format!("write it like {}", self.label(*first)))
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
        let local = self.zone.to_datetime(time);
        let day = local.date();
        let days = day.duration_since(EPOCH).as_secs().div_euclid(DAY_SECONDS);
        let seconds = time.as_second() - self.hour_shift;
        let number = match self.partitioning.period {
            Period::Minutes(minutes) => seconds.div_euclid(i64::from(minutes) * 60),
            Period::Hour => seconds.div_euclid(HOUR_SECONDS),
            Period::Hours(hours) => (days * 24 + i64::from(local.hour())).div_euclid(hours.into()),
            Period::Day => days,
            Period::Week => (days + DAYS_INTO_FIRST_WEEK).div_euclid(7),
            Period::Month => i64::from(day.year() - EPOCH.year()) * 12 + i64::from(day.month()) - 1,
        };
        // Only single minutes exceed the range, and not before the year 6000.
        let number = PartitionNo(number.clamp(i32::MIN.into(), i32::MAX.into()) as i32);

        // If the clocks are moved across the start of a period, the local time is for a short while
        // that of the neighbouring period.
        if time < self.clamped_start(number) {
            number.previous()
        } else if time >= self.clamped_start(number.next()) {
            number.next()
        } else {
            number
        }
    }

    /// None if periods are shorter than a day, or if the date is out of range.
    fn first_day(&self, number: PartitionNo) -> Option<Date> {
        let number = i64::from(number.0);
        let span = jiff::Span::new();
        let since_epoch = match self.partitioning.period {
            Period::Minutes(_) | Period::Hour | Period::Hours(_) => return None,
            Period::Day => span.try_days(number),
            Period::Week => span.try_days(7 * number - DAYS_INTO_FIRST_WEEK),
            Period::Month => span.try_months(number),
        };
        EPOCH.checked_add(since_epoch.ok()?).ok()
    }

    fn start(&self, number: PartitionNo) -> Option<Zoned> {
        let count = i64::from(number.0);
        match self.partitioning.period {
            Period::Minutes(minutes) => self.after_seconds(count * i64::from(minutes) * 60),
            Period::Hour => self.after_seconds(count * HOUR_SECONDS),
            Period::Hours(hours) => {
                let since_epoch = SignedDuration::from_hours(count * i64::from(hours));
                let local = DateTime::from(EPOCH).checked_add(since_epoch).ok()?;
                self.zone.to_zoned(local).ok()
            }
            Period::Day | Period::Week | Period::Month => {
                self.first_day(number)?.to_zoned(self.zone.clone()).ok()
            }
        }
    }

    /// The time that is so many seconds after the start of hour number 0.
    fn after_seconds(&self, seconds: i64) -> Option<Zoned> {
        let time = Timestamp::from_second(seconds + self.hour_shift).ok()?;
        Some(time.to_zoned(self.zone.clone()))
    }

    /// The start of a period, or the nearest end of the calendar if the period is beyond it.
    fn clamped_start(&self, number: PartitionNo) -> Timestamp {
        match self.start(number) {
            Some(start) => start.timestamp(),
            None if number.0 < 0 => Timestamp::MIN,
            None => Timestamp::MAX,
        }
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
            max_per_run: 1,
            dimension: None,
        }
    }

    fn labels(period: Period, zone: &str, range: &str) -> Vec<String> {
        let partitioning = partitioning(period, zone);
        let calendar = Calendar::new(&partitioning).unwrap();
        let range = calendar.parse_range(range).unwrap();
        let label = |number| {
            let label = calendar.label(number);
            let partition = calendar
                .partition(&PartitionId::from(number).into())
                .unwrap();
            assert_eq!(calendar.parse(&label).unwrap(), number);
            assert_eq!(calendar.containing(partition.start_time.unwrap()), number);
            assert_eq!(calendar.last_complete(partition.end_time.unwrap()), number);
            label
        };

        (range.start().0..=range.end().0)
            .map(PartitionNo)
            .map(label)
            .collect()
    }

    #[test]
    fn daylight_saving_neither_skips_nor_doubles_a_partition() {
        let oslo = |period, range| labels(period, "Europe/Oslo", range);
        let spring = oslo(Period::Hour, "2026-03-29");
        let autumn = oslo(Period::Hour, "2026-10-25");
        assert_eq!((spring.len(), autumn.len()), (23, 25));
        assert_eq!(
            spring[1..3],
            ["2026-03-29T01:00:00+01:00", "2026-03-29T03:00:00+02:00"]
        );

        let hours = partitioning(Period::Hour, "Europe/Oslo");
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
    fn several_hours_keep_to_the_local_clock_and_minutes_do_not() {
        let autumn = labels(Period::Hours(4), "Europe/Oslo", "2026-10-25");
        assert_eq!(autumn.len(), 6);
        assert_eq!(
            autumn[..2],
            ["2026-10-25T00:00:00+02:00", "2026-10-25T04:00:00+01:00"]
        );
        let spring = labels(Period::Hours(2), "Europe/Oslo", "2026-03-29");
        assert_eq!(spring[1], "2026-03-29T03:00:00+02:00");
        // There, the clocks move between 02:45 and 03:45.
        let year = labels(Period::Hours(3), "Pacific/Chatham", "2026-01..2026-12");
        assert_eq!(year.len(), 365 * 8);

        let quarters = labels(Period::Minutes(15), "Europe/Oslo", "2026-10-25");
        assert_eq!(quarters.len(), 25 * 4);
    }

    #[test]
    fn partitions_follow_the_local_calendar() {
        let hours = labels(Period::Hour, "Asia/Kolkata", "2026-12-01");
        assert_eq!((hours.len(), &*hours[0]), (24, "2026-12-01T00:00:00+05:30"));
        let range = "2026-12-31..2027-01-04";
        assert_eq!(
            labels(Period::Week, "UTC", range),
            ["2026-12-28", "2027-01-04"]
        );
        assert_eq!(
            labels(Period::Month, "America/Lima", range),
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
