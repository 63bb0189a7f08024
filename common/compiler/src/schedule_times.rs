//! The times at which a schedule fires, in its time zone.

use dagmar_common::schedule::{CronExpression, Schedule};
use dagmar_common::time::WallTime;
use jiff::civil::Date;
use jiff::tz::TimeZone;
use jiff::{Span, Timestamp, Zoned};

/// The 29th of February falls on each weekday within this many days.
const DAYS_MAX: usize = 41 * 366;
const HOUR: i64 = 3_600_000_000;
/// Growing windows, in microseconds, in which to search for the latest fire time. A schedule that
/// fires every minute has too many to enumerate for a whole year.
const WINDOWS: [i64; 4] = [HOUR, 24 * HOUR, 32 * 24 * HOUR, 366 * 24 * HOUR];

/// The first fire time later than `after`.
pub fn next_fire_time_zoned(schedule: &Schedule, after: &Zoned) -> Option<Zoned> {
    let zone = match &schedule.time_zone {
        Some(name) => TimeZone::get(name).ok()?,
        None => after.time_zone().clone(),
    };
    next(&schedule.cron, &after.with_time_zone(zone))
}

/// Like [`next_fire_time_zoned`], for a wall-clock time.
pub fn next_fire_time(schedule: &Schedule, after: WallTime) -> Option<WallTime> {
    let next = next_fire_time_zoned(schedule, &zoned(after)?)?;
    Some(WallTime(next.timestamp().as_microsecond()))
}

/// The latest fire time up to `now` and later than `after`.
pub fn latest_fire_time(schedule: &Schedule, after: WallTime, now: WallTime) -> Option<WallTime> {
    let up_to_now = |from: &WallTime| next_fire_time(schedule, *from).filter(|next| *next <= now);
    WINDOWS.iter().find_map(|window| {
        let from = after.max(WallTime(now.0.saturating_sub(*window)));
        std::iter::successors(up_to_now(&from), up_to_now).last()
    })
}

/// Formats a fire time for use in a name: `20261224-0600`.
pub fn format_fire_time(schedule: &Schedule, fire_time: WallTime) -> Option<String> {
    let fire_time = zoned(fire_time)?;
    let zone = schedule.time_zone.as_ref().and_then(|name| TimeZone::get(name).ok());
    let fire_time = zone.map_or(fire_time.clone(), |zone| fire_time.with_time_zone(zone));
    Some(fire_time.strftime("%Y%m%d-%H%M").to_string())
}

fn zoned(time: WallTime) -> Option<Zoned> {
    Some(Timestamp::from_microsecond(time.0).ok()?.to_zoned(TimeZone::system()))
}

fn next(cron: &CronExpression, after: &Zoned) -> Option<Zoned> {
    let number = |number: i8| number.unsigned_abs().into();
    let matches = |date: &Date| {
        let weekday = number(date.weekday().to_sunday_zero_offset());
        cron.matches_date(date.year().into(), number(date.month()), number(date.day()), weekday)
    };
    let days = after.date().series(Span::new().days(1)).take(DAYS_MAX).filter(matches);
    // Across DST changes, a skipped time fires an hour later and a repeated time fires once: the
    // local time is part of the run ID. The search of `croner` would do both differently.
    let fire_times = days.flat_map(|date| {
        cron.times_of_day().filter_map(move |(hour, minute)| {
            let time = date.at(i8::try_from(hour).ok()?, i8::try_from(minute).ok()?, 0, 0);
            after.time_zone().to_zoned(time).ok()
        })
    });
    fire_times.into_iter().find(|fire_time| fire_time > after)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_fire_time_is_found_at_any_distance() {
        let at = |text: &str| WallTime(text.parse::<Timestamp>().unwrap().as_microsecond());
        let now = at("2026-12-24T06:30:10Z");
        let check = |cron: &str, after: &str, expected: Option<&str>| {
            let times = cron.parse::<CronExpression>().unwrap();
            let schedule = Schedule { cron: times, time_zone: Some("UTC".to_owned()) };
            let latest = latest_fire_time(&schedule, at(after), now);
            assert_eq!(latest, expected.map(at), "{cron}");
            let _ = latest
                .map(|latest| assert!(format_fire_time(&schedule, latest).unwrap().len() == 13));
        };
        check("* * * * *", "2020-01-01T00:00:00Z", Some("2026-12-24T06:30:00Z"));
        check("0 6 * * *", "2020-01-01T00:00:00Z", Some("2026-12-24T06:00:00Z"));
        check("0 0 1 1 *", "2020-01-01T00:00:00Z", Some("2026-01-01T00:00:00Z"));
        check("0 6 * * *", "2026-12-24T06:00:00Z", None);
    }
}
