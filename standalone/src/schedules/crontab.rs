//! Schedules as entries in the user's crontab.
//!
//! This is the fallback where systemd is unavailable. An entry such as `0 2 * * * /usr/bin/dagmar
//! schedule start NAME` is recognized by its last words, and all other lines are kept.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use dagmar_common::error::{Code, Error, shell_quote};
use dagmar_common::schedule::Schedule;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};

use super::capture_output;

pub(super) fn install(name: &str, schedule: &Schedule, program: &Path) -> Result<(), Error> {
    let lines = read()?.ok_or_else(|| {
        Error::new(Code::NotFound, "no scheduler found on this machine")
            .with_detail("neither systemd nor `crontab` is available")
            .with_help("install cron, and then: dagmar schedule install FILE")
    })?;
    let others = lines.into_iter().filter(|line| !is_entry_of(name, line));
    write(others.chain([line(name, schedule, program)]))
}

/// An unreadable crontab counts as empty, because a user who is denied cron can still use systemd.
pub(super) fn has_entry(name: &str) -> bool {
    let lines = read().ok().flatten().unwrap_or_default();
    lines.iter().any(|line| is_entry_of(name, line))
}

pub(super) fn remove(name: &str) -> Result<(), Error> {
    let Some(lines) = read()? else { return Ok(()) };
    if !lines.iter().any(|line| is_entry_of(name, line)) {
        return Ok(());
    }
    write(lines.into_iter().filter(|line| !is_entry_of(name, line)))
}

/// The crontab entry of a schedule. Few crons support time zones, so an entry with one fires every
/// hour, and the command checks whether it is due.
fn line(name: &str, schedule: &Schedule, program: &Path) -> String {
    // In a crontab, a bare percent sign ends the command.
    let program = shell_quote(&program.display().to_string()).replace('%', "\\%");
    match &schedule.time_zone {
        Some(zone) => {
            // With an offset such as +05:30, the minutes differ too, so fire every minute.
            let minutes = match schedule.cron.as_str().split(' ').next() {
                Some(minutes) if has_whole_hour_offset(zone) => minutes,
                _ => "*",
            };
            format!("{minutes} * * * * {program} schedule start {name} --if-due")
        }
        None => format!("{} {program} schedule start {name}", schedule.cron.as_str()),
    }
}

/// Whether a time zone's offset from ours is a whole number of hours, in summer and in winter.
fn has_whole_hour_offset(zone: &str) -> bool {
    let Ok(theirs) = TimeZone::get(zone) else {
        return false;
    };
    let ours = TimeZone::system();
    let now = Timestamp::now();
    let half_a_year = SignedDuration::from_hours(182 * 24);
    [now, now + half_a_year].into_iter().all(|time| {
        let between = theirs.to_offset(time).seconds() - ours.to_offset(time).seconds();
        between % 3_600 == 0
    })
}

fn is_entry_of(name: &str, line: &str) -> bool {
    let mut words = line
        .split_ascii_whitespace()
        .rev()
        .skip_while(|word| *word == "--if-due");
    [name, "start", "schedule"]
        .into_iter()
        .all(|word| words.next() == Some(word))
}

/// Returns the lines of the crontab; None if there is no cron here.
fn read() -> Result<Option<Vec<String>>, Error> {
    let Ok(output) = capture_output(Command::new("crontab").arg("-l")) else {
        return Ok(None);
    };
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();

    // A missing crontab is reported as an error. After any other error, writing could destroy
    // existing entries.
    let is_missing = stderr.is_empty() || stderr.to_lowercase().contains("no crontab");
    if !output.status.success() && !is_missing {
        return Err(Error::new(Code::Storage, "cannot read your crontab").with_detail(stderr));
    }
    let text = String::from_utf8(output.stdout).map_err(|error| {
        Error::new(
            Code::Damaged,
            format!("your crontab is not valid UTF-8: {error}"),
        )
    })?;
    Ok(Some(text.lines().map(str::to_owned).collect()))
}

fn write(lines: impl Iterator<Item = String>) -> Result<(), Error> {
    let text: String = lines.map(|line| line + "\n").collect();
    let failed =
        |detail: String| Error::new(Code::Storage, "cannot write your crontab").with_detail(detail);
    let mut command = Command::new("crontab");
    command
        .arg("-")
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| failed(error.to_string()))?;
    let written = child
        .stdin
        .take()
        .map_or(Ok(()), |mut input| input.write_all(text.as_bytes()));
    let output = child
        .wait_with_output()
        .map_err(|error| failed(error.to_string()))?;
    // If `crontab` exited early, its message says more than the broken pipe in `written`.
    if !output.status.success() {
        return Err(failed(
            String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        ));
    }
    written.map_err(|error| failed(error.to_string()))
}

#[cfg(test)]
mod tests {
    use dagmar_common::schedule::CronExpression;

    use super::*;

    #[test]
    fn a_line_is_found_again_by_its_name() {
        let times = "0 6 * * MON-FRI".parse::<CronExpression>().unwrap();
        let line = |time_zone: Option<&str>| {
            let schedule = Schedule {
                cron: times.clone(),
                time_zone: time_zone.map(str::to_owned),
            };
            line("etl-3f9c1e", &schedule, Path::new("/opt/a b/100%/dagmar"))
        };

        let expected = r"0 6 * * 1-5 '/opt/a b/100\%/dagmar' schedule start etl-3f9c1e";
        assert_eq!(line(None), expected);
        for line in [line(None), line(Some("Europe/Oslo"))] {
            assert!(
                is_entry_of("etl-3f9c1e", &line) && !is_entry_of("etl", &line),
                "{line}"
            );
        }
    }
}
