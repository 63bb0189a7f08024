//! Formats the table of `dagmar schedule ls`, and the times at which scheduled runs are due.

use dagmar_common::schedule::Schedule;
use dagmar_common::time::WallTime;
use dagmar_standalone::schedules::ScheduleSummary;
use jiff::tz::TimeZone;

use super::Screen;
use super::screen::mark_of_run;
use super::table::{Cell, Table};
use super::text::escaped;

/// Makes [`due_time`] use the time zone of this machine.
pub const LOCAL_TIME_ZONE: &str = "";

pub fn table(schedules: &[ScheduleSummary], now: WallTime, screen: &Screen) -> Vec<String> {
    let headers = ["SCHEDULE", "LAST", "RUN", "NEXT", "CRON", "PIPELINE"];
    let mut table = Table::new(&headers).with_optional_columns(&["CRON", "RUN"]);
    for ScheduleSummary {
        name,
        pipeline,
        schedule,
        last_run,
    } in schedules
    {
        let run = last_run.as_ref();
        let zone = schedule.time_zone.as_deref().unwrap_or_default();
        table.row(vec![
            Cell::plain(&escaped(name)),
            run.map_or_else(
                || Cell::plain("-"),
                |run| Cell::marked(mark_of_run(run.status)),
            ),
            Cell::plain(run.map_or("", |run| run.run_id.as_str())),
            Cell::plain(&next_time(schedule, now)),
            Cell::plain(format!("{} {zone}", schedule.cron.as_str()).trim_end()),
            Cell::plain(&escaped(&pipeline.display().to_string())),
        ]);
    }
    table.lines(screen)
}

pub fn next_time(schedule: &Schedule, now: WallTime) -> String {
    due_time(
        schedule.next_time(now),
        schedule.time_zone.as_deref().unwrap_or(LOCAL_TIME_ZONE),
    )
}

/// `Mon 21 Dec 06:00 CET`, in `time_zone`. An unknown zone is treated as the local one.
pub fn due_time(time: Option<WallTime>, time_zone: &str) -> String {
    let Some(time) = time else {
        return String::new();
    };
    let zone = TimeZone::get(time_zone).unwrap_or_else(|_| TimeZone::system());
    time.to_timestamp()
        .to_zoned(zone)
        .strftime("%a %-d %b %H:%M %Z")
        .to_string()
}
