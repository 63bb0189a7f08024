//! Formats the times at which scheduled runs are due.

use dagmar_types::time::WallTime;
use jiff::tz::TimeZone;

/// Makes [`due_time`] use the time zone of this machine.
pub const LOCAL_TIME_ZONE: &str = "";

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
