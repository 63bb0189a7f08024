//! Local schedules: systemd or cron triggers them, and a file for each describes what to run.

mod crontab;
mod systemd;

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use dagmar_common::schedule::{CronExpression, Schedule};
use dagmar_compiler::next_moment;
use dagmar_storage::files;
use jiff::{ToSpan, Unit, Zoned};
use serde::{Deserialize, Serialize};

use dagmar_client::contexts::configuration_home;

/// The stored definition of a schedule: a command and its times.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Note {
    pub directory: PathBuf,
    pub file: PathBuf,
    /// The cron expression.
    pub cron: String,
    pub time_zone: Option<String>,
    /// Arguments of `dagmar run` after the file.
    pub arguments: Vec<String>,
    /// Variables that steps need to find their programs.
    pub environment: BTreeMap<String, String>,
}

/// The service that triggers the runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keeper {
    Systemd,
    Cron,
}

/// Names the schedule of a pipeline file; two files never share a name.
pub fn name_of(directory: &Path, file: &Path) -> String {
    let path = directory.join(file);
    let stem = file.file_stem().unwrap_or_default().to_string_lossy();
    let stem: String = stem.chars().filter(|one| one.is_ascii_alphanumeric()).take(20).collect();
    format!("{stem}-{:.6}", Digest::of(path.as_os_str().as_bytes()))
}

/// Installs a schedule in systemd, or in cron if systemd is unavailable. Replaces the pipeline's
/// earlier schedule.
pub fn install(name: &str, note: &Note, schedule: &Schedule) -> Result<Keeper, Error> {
    let program = std::env::current_exe()
        .map_err(|error| Error::new(Code::Internal, format!("cannot find itself: {error}")))?;
    let path = place(name)?;
    let folder = path.parent().unwrap_or(&path);
    fs::create_dir_all(folder).map_err(|error| Error::storage("make", folder, &error))?;
    let text = serde_json::to_string_pretty(note)
        .map_err(|error| Error::new(Code::Internal, error.to_string()))?;
    files::replace(&path, format!("{text}\n").as_bytes())?;
    if systemd::answers() {
        systemd::install(name, note, schedule, &program)?;
        return Ok(Keeper::Systemd);
    }
    crontab::install(name, schedule, &program)?;
    Ok(Keeper::Cron)
}

/// Returns false if there is no such schedule.
pub fn remove(name: &str) -> Result<bool, Error> {
    let path = place(name)?;
    if !path.exists() {
        return Ok(false);
    }
    // Remove the definition last, so that the command can be retried after a failure.
    systemd::remove(name)?;
    crontab::remove(name)?;
    fs::remove_file(&path).map_err(|error| Error::storage("remove", &path, &error))?;
    Ok(true)
}

/// All schedules of this user, sorted by name.
pub fn list() -> Result<Vec<(String, Note)>, Error> {
    let folder = folder()?;
    let entries = fs::read_dir(&folder).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| {
        let name = entry.file_name().into_string().ok()?;
        name.strip_suffix(EXTENSION).map(str::to_owned)
    });
    let mut names: Vec<String> = names.collect();
    names.sort();
    names.into_iter().map(|name| Ok((name.clone(), read(&name)?))).collect()
}

pub fn read(name: &str) -> Result<Note, Error> {
    let path = place(name)?;
    let text = fs::read(&path).map_err(|error| match error.kind() {
        ErrorKind::NotFound => Error::new(Code::NotFound, format!("there is no schedule {name}"))
            .with_help("dagmar schedule ls"),
        _ => Error::storage("read", &path, &error),
    })?;
    serde_json::from_slice(&text).map_err(|error| {
        Error::new(Code::Damaged, format!("{} cannot be read: {error}", path.display()))
            .with_help("dagmar schedule install FILE    writes it again")
    })
}

const EXTENSION: &str = ".json";

fn folder() -> Result<PathBuf, Error> {
    Ok(configuration_home()?.join("dagmar").join("schedules"))
}

fn place(name: &str) -> Result<PathBuf, Error> {
    // Prevent path traversal through a name from the command line.
    let name = Path::new(name).file_name().unwrap_or_default().to_string_lossy().into_owned();
    Ok(folder()?.join(name + EXTENSION))
}

impl Note {
    /// The next time after `now` at which the pipeline runs.
    pub fn next(&self, now: &Zoned) -> Option<Zoned> {
        let times = self.cron.parse::<CronExpression>().ok()?;
        next_moment(&Schedule { times, time_zone: self.time_zone.clone() }, now)
    }

    /// Whether the pipeline is due in the current minute.
    pub fn is_due(&self, now: &Zoned) -> bool {
        let minute = now.round(jiff::ZonedRound::new().smallest(Unit::Minute).mode(DOWN)).ok();
        minute.is_some_and(|minute| {
            let before = minute.checked_sub(1.second()).ok();
            before.and_then(|before| self.next(&before)).is_some_and(|next| next == minute)
        })
    }
}

const DOWN: jiff::RoundMode = jiff::RoundMode::Floor;

/// Runs a program and captures its output.
fn ask(command: &mut Command) -> Result<Output, Error> {
    let name = command.get_program().to_string_lossy().into_owned();
    command
        .output()
        .map_err(|error| Error::new(Code::Storage, format!("cannot run {name}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note(cron: &str, time_zone: Option<&str>) -> Note {
        Note {
            directory: "/p".into(),
            file: "a.yaml".into(),
            cron: cron.to_owned(),
            time_zone: time_zone.map(str::to_owned),
            arguments: Vec::new(),
            environment: BTreeMap::new(),
        }
    }

    fn at(text: &str) -> Zoned {
        text.parse().expect("it is a time")
    }

    #[test]
    fn the_next_time_is_that_of_the_time_zone() {
        let check = |cron, zone, now: &str, expected: Option<&str>| {
            assert_eq!(note(cron, zone).next(&at(now)), expected.map(at), "{cron} {now}");
        };
        let friday = "2026-12-18T06:00[UTC]";
        check("0 6 * * 1-5", None, friday, Some("2026-12-21T06:00[UTC]"));
        let oslo = Some("Europe/Oslo");
        check("0 6 * * 1-5", oslo, "2026-12-18T04:59[UTC]", Some("2026-12-18T05:00[UTC]"));
        check("0 6 * * *", oslo, "2026-07-01T00:00[UTC]", Some("2026-07-01T04:00[UTC]"));
        check("0 0 29 2 *", None, friday, Some("2028-02-29T00:00[UTC]"));
        // 02:30 does not exist on the day when daylight saving time starts.
        check("30 2 * * *", oslo, "2027-03-28T00:00[UTC]", Some("2027-03-28T01:30[UTC]"));
    }

    #[test]
    fn a_run_is_due_only_during_its_minute() {
        let note = note("0 6 * * 1-5", Some("Europe/Oslo"));
        assert!(note.is_due(&at("2026-12-18T05:00:59[UTC]")));
        for other in ["2026-12-18T04:59:59[UTC]", "2026-12-18T05:01[UTC]", "2026-12-19T05:00[UTC]"]
        {
            assert!(!note.is_due(&at(other)), "{other}");
        }
    }

    #[test]
    fn different_files_get_different_schedule_names() {
        let name = name_of(Path::new("/p"), Path::new("my nightly.yaml"));
        assert!(name.starts_with("mynightly-") && name.len() == 16, "{name}");
        assert_ne!(name, name_of(Path::new("/q"), Path::new("my nightly.yaml")));
    }
}
