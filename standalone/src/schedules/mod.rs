//! Schedules on this machine: systemd or cron triggers them, and a file for each describes the run.
//!
//! They belong to the user, so every directory lists all of them.

mod crontab;
mod systemd;

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use dagmar_api::schedules::{ScheduleRequest, ScheduleResponse, ScheduleSelector, ScheduleService};
use dagmar_client::contexts::configuration_home;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use dagmar_common::record::RunSummary;
use dagmar_common::schedule::{CronExpression, Schedule};
use dagmar_common::time::WallTime;
use dagmar_compiler::next_fire_time_zoned;
use dagmar_proto::convert::timestamp;
use dagmar_proto::v1;
use dagmar_runs::index;
use dagmar_storage::files;
use dagmar_submission::in_place_snapshot::SnapshotLimits;
use jiff::{RoundMode, ToSpan, Unit, Zoned, ZonedRound};
use serde::{Deserialize, Serialize};

use crate::{Project, StandaloneBackend};

/// The tag of scheduled runs.
const TAG: &str = "scheduled";
/// Variables that scheduled runs inherit from the shell that installed the schedule.
const INHERITED_VARIABLES: [&str; 4] = ["PATH", "VIRTUAL_ENV", "PYTHONPATH", "DAGMAR_DIR"];
const EXTENSION: &str = ".json";

/// The stored definition of a schedule: a command and its times.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalSchedule {
    directory: PathBuf,
    /// The argument of `dagmar run`: a path, or for a program `PATH:NAME`.
    file: PathBuf,
    /// The name under which its runs are listed.
    pipeline: String,
    /// The cron expression.
    cron: String,
    time_zone: Option<String>,
    /// Arguments of `dagmar run` after the file.
    arguments: Vec<String>,
    /// Variables that steps need to find their programs.
    environment: BTreeMap<String, String>,
}

impl ScheduleService for StandaloneBackend {
    /// Installs the schedule in systemd, or in cron if systemd is unavailable.
    fn set_schedule(&self, request: ScheduleRequest) -> Result<ScheduleResponse, Error> {
        let ScheduleRequest { name, schedule, submission, run_arguments, .. } = request;
        let environment =
            INHERITED_VARIABLES.into_iter().chain(SnapshotLimits::VARIABLES).filter_map(|name| {
                let value = std::env::var(name).ok().filter(|value| !value.is_empty())?;
                Some((name.to_owned(), value))
            });
        let context = &submission.context;
        let suffix = context.python_pipeline.as_ref().map(|python| format!(":{}", python.name));
        let local = LocalSchedule {
            directory: self.project.root().to_owned(),
            file: format!("{}{}", context.pipeline_file, suffix.unwrap_or_default()).into(),
            pipeline: context.pipeline().to_owned(),
            cron: schedule.cron.as_str().to_owned(),
            time_zone: schedule.time_zone.clone(),
            arguments: run_arguments,
            environment: environment.collect(),
        };
        let program = current_exe()?;
        local.save(&name)?;
        let mut hints = if systemd::is_available() {
            systemd::install(&name, &local, &schedule, &program)?;
            vec![
                "scheduler  systemd (to run while logged out: loginctl enable-linger)".to_owned(),
                format!("logs       journalctl --user -u dagmar-{name}"),
            ]
        } else {
            crontab::install(&name, &schedule, &program)?;
            vec!["scheduler  cron (crontab -l)".to_owned()]
        };
        hints.push(format!("run now    dagmar schedule start {name}"));
        Ok(ScheduleResponse { next_time: local.next_time(), hints })
    }

    fn list_schedules(&self) -> Result<Vec<v1::ScheduleSummary>, Error> {
        let entries = fs::read_dir(definitions_directory()?).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| {
            let name = entry.file_name().into_string().ok()?;
            name.strip_suffix(EXTENSION).map(str::to_owned)
        });
        let mut names: Vec<String> = names.collect();
        names.sort();
        names.into_iter().map(|name| Ok(LocalSchedule::load(&name)?.into_summary(name))).collect()
    }

    fn remove_schedule(&self, selector: &ScheduleSelector) -> Result<String, Error> {
        let path = &selector.name_or_path;
        let query = path.display();
        for name in [name_for(self.project.root(), path), query.to_string()] {
            let path = definition_path(&name)?;
            if path.exists() {
                systemd::remove(&name)?;
                crontab::remove(&name)?;
                // Remove the definition last, so that the command can be retried after a failure.
                fs::remove_file(&path).map_err(|error| Error::storage("remove", &path, &error))?;
                return Ok(name);
            }
        }
        Err(Error::new(Code::NotFound, format!("{query} has no schedule"))
            .with_help("dagmar schedule ls"))
    }
}

/// Names the schedule of a pipeline file; two files never share a name.
pub fn name_for(directory: &Path, file: &Path) -> String {
    let path = directory.join(file);
    let stem = file.file_stem().unwrap_or_default().to_string_lossy();
    let stem: String = stem.chars().filter(char::is_ascii_alphanumeric).take(20).collect();
    format!("{stem}-{:.6}", Digest::of(path.as_os_str().as_bytes()))
}

impl LocalSchedule {
    pub fn load(name: &str) -> Result<Self, Error> {
        let path = definition_path(name)?;
        let text = fs::read(&path).map_err(|error| match error.kind() {
            ErrorKind::NotFound => Error::new(Code::NotFound, format!("schedule {name} not found"))
                .with_help("dagmar schedule ls"),
            _ => Error::storage("read", &path, &error),
        })?;
        serde_json::from_slice(&text).map_err(|error| {
            Error::new(Code::Damaged, format!("cannot read {}: {error}", path.display()))
                .with_help("dagmar schedule install FILE    recreates the schedule")
        })
    }

    fn save(&self, name: &str) -> Result<(), Error> {
        let directory = definitions_directory()?;
        fs::create_dir_all(&directory)
            .map_err(|error| Error::storage("create", &directory, &error))?;
        let text = serde_json::to_string_pretty(self)
            .map_err(|error| Error::new(Code::Internal, error.to_string()))?;
        files::replace(&definition_path(name)?, format!("{text}\n").as_bytes())
    }

    /// Replaces this process with a run of the pipeline. Returns only if that fails.
    pub fn exec(&self) -> Result<(), Error> {
        let mut command = Command::new(current_exe()?);
        command.args(["run", "--tag", TAG]).args(&self.arguments).arg(&self.file);
        let error = command.current_dir(&self.directory).envs(&self.environment).exec();
        let message = format!("cannot run {} in {}", self.file.display(), self.directory.display());
        Err(Error::new(Code::Storage, message).with_detail(error.to_string()))
    }

    /// Whether the pipeline is due in the current minute.
    pub fn is_due(&self, now: &Zoned) -> bool {
        let minute =
            now.round(ZonedRound::new().smallest(Unit::Minute).mode(RoundMode::Floor)).ok();
        minute.is_some_and(|minute| {
            let before = minute.checked_sub(1.second()).ok();
            before.and_then(|before| self.next_after(&before)).is_some_and(|next| next == minute)
        })
    }

    fn next_after(&self, now: &Zoned) -> Option<Zoned> {
        let cron = self.cron.parse::<CronExpression>().ok()?;
        next_fire_time_zoned(&Schedule { cron, time_zone: self.time_zone.clone() }, now)
    }

    fn next_time(&self) -> Option<WallTime> {
        self.next_after(&Zoned::now()).map(|next| WallTime(next.timestamp().as_microsecond()))
    }

    /// The latest scheduled run; None if there is none or the directory is unreadable.
    fn last_run(&self) -> Option<RunSummary> {
        let state = self.environment.get("DAGMAR_DIR");
        let project = Project::with_state(&self.directory, state.map(String::as_str));
        let runs = index::read(&project.history()).ok()?.runs;
        runs.into_iter().rev().find(|run| run.tag == TAG && run.pipeline == self.pipeline)
    }

    fn into_summary(self, name: String) -> v1::ScheduleSummary {
        let last = self.last_run().map(|run| v1::ScheduleTick {
            time: Some(timestamp(run.submitted_at)),
            run: Some((&run).into()),
            is_removed: false,
        });
        v1::ScheduleSummary {
            name,
            next_run_time: self.next_time().map(timestamp),
            recent_ticks: Vec::from_iter(last),
            pipeline: self.directory.join(&self.file).display().to_string(),
            file: self.file.display().to_string(),
            cron: self.cron,
            time_zone: self.time_zone.unwrap_or_default(),
            ..v1::ScheduleSummary::default()
        }
    }
}

fn definitions_directory() -> Result<PathBuf, Error> {
    Ok(configuration_home()?.join("dagmar").join("schedules"))
}

fn definition_path(name: &str) -> Result<PathBuf, Error> {
    // Prevent path traversal through a name from the command line.
    let name = Path::new(name).file_name().unwrap_or_default().to_string_lossy().into_owned();
    Ok(definitions_directory()?.join(name + EXTENSION))
}

fn current_exe() -> Result<PathBuf, Error> {
    std::env::current_exe().map_err(|error| {
        Error::new(
            Code::Internal,
            format!("cannot determine the path of the dagmar binary: {error}"),
        )
    })
}

/// Runs a program and captures its output.
fn capture_output(command: &mut Command) -> Result<Output, Error> {
    let name = command.get_program().to_string_lossy().into_owned();
    command
        .output()
        .map_err(|error| Error::new(Code::Storage, format!("cannot run {name}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schedule(cron: &str, time_zone: Option<&str>) -> LocalSchedule {
        LocalSchedule {
            directory: "/p".into(),
            file: "a.yaml".into(),
            pipeline: "a.yaml".to_owned(),
            cron: cron.to_owned(),
            time_zone: time_zone.map(str::to_owned),
            arguments: Vec::new(),
            environment: BTreeMap::new(),
        }
    }

    fn at(text: &str) -> Zoned {
        text.parse().unwrap()
    }

    #[test]
    fn the_next_time_is_that_of_the_time_zone() {
        let check = |cron, zone, now: &str, expected: Option<&str>| {
            assert_eq!(schedule(cron, zone).next_after(&at(now)), expected.map(at), "{cron} {now}");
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
        let schedule = schedule("0 6 * * 1-5", Some("Europe/Oslo"));
        assert!(schedule.is_due(&at("2026-12-18T05:00:59[UTC]")));
        for other in ["2026-12-18T04:59:59[UTC]", "2026-12-18T05:01[UTC]", "2026-12-19T05:00[UTC]"]
        {
            assert!(!schedule.is_due(&at(other)), "{other}");
        }
    }

    #[test]
    fn different_files_get_different_schedule_names() {
        let name = name_for(Path::new("/p"), Path::new("my nightly.yaml"));
        assert!(name.starts_with("mynightly-") && name.len() == 16, "{name}");
        assert_ne!(name, name_for(Path::new("/q"), Path::new("my nightly.yaml")));
    }
}
