//! The table of schedules, with their next time and their last result.

use dagmar_common::record::RunSummary;
use dagmar_common::time::WallTime;
use dagmar_proto::convert::wall_time;
use dagmar_proto::v1;
use jiff::Timestamp;
use jiff::tz::TimeZone;

use super::Screen;
use super::screen::{MISSED, mark_of_run};
use super::table::{Cell, Table};
use super::text::escaped;

pub fn table(schedules: &[v1::ScheduleSummary], screen: &Screen) -> Vec<String> {
    let headers = ["SCHEDULE", "LAST", "RUN", "NEXT", "CRON", "PIPELINE"];
    let mut table = Table::new(&headers, &["CRON", "RUN"]);
    for schedule in schedules {
        let due = schedule.recent_ticks.first();
        let run = due.and_then(|due| RunSummary::try_from(due.run.clone()?).ok());
        let last = match (&run, due) {
            (Some(run), _) => Cell::marked(mark_of_run(run.status)),
            (None, Some(due)) if due.is_removed => Cell::plain("removed"),
            (None, Some(_)) => Cell::marked(MISSED),
            (None, None) => Cell::plain("-"),
        };
        let next = schedule.next_run_time.as_ref().map(wall_time);
        table.row(vec![
            Cell::plain(&escaped(&schedule.name)),
            last,
            Cell::plain(run.as_ref().map_or("", |run| run.run_id.as_str())),
            Cell::plain(&due_time(next, &schedule.time_zone)),
            Cell::plain(&times(schedule)),
            Cell::plain(&escaped(&schedule.pipeline)),
        ]);
    }
    table.lines(screen)
}

/// The times of a schedule, with the options that it was added with.
pub fn times(schedule: &v1::ScheduleSummary) -> String {
    let mut words = vec![&*schedule.cron, &*schedule.time_zone];
    words.extend(schedule.allow_overlap.then_some("--overlap"));
    words.extend(schedule.skip_missed.then_some("--skip-missed"));
    words.retain(|word| !word.is_empty());
    escaped(&words.join(" "))
}

/// `Mon 21 Dec 06:00 CET`, in the schedule's time zone, or if that is empty, in the local one.
pub fn due_time(time: Option<WallTime>, time_zone: &str) -> String {
    let Some(time) = time.and_then(|time| Timestamp::from_microsecond(time.0).ok()) else {
        return String::new();
    };
    let zone = TimeZone::get(time_zone).unwrap_or_else(|_| TimeZone::system());
    time.to_zoned(zone).strftime("%a %-d %b %H:%M %Z").to_string()
}
