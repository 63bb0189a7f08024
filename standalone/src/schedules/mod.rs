//! `dagmar schedule`: runs a pipeline periodically on this machine, without a coordinator.
//!
//! Each schedule is a JSON file ([`LocalSchedule`]) in the user's configuration directory, so every
//! project lists all of them. systemd or cron calls `dagmar schedule start NAME`, which reads that
//! file and executes `dagmar run`.

mod crontab;
mod systemd;

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use dagmar_api::Notices;
use dagmar_client::contexts::configuration_home;
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::{self, Parameter, PassedVariables};
use dagmar_common::host_variables::{CREDENTIALS_VARIABLE, ENGINE_VARIABLE, MOUNTS_VARIABLE};
use dagmar_common::ids::Digest;
use dagmar_common::logical_time::skipped_period_warning;
use dagmar_common::project_path;
use dagmar_common::record::RunSummary;
use dagmar_common::record::run_filter::ListRunsQuery;
use dagmar_common::schedule::Schedule;
use dagmar_common::time::{Span, WallTime};
use dagmar_compiler::CompiledPipeline;
use dagmar_runs::RunHistory;
use dagmar_storage::files;
use dagmar_submission::ProjectDir;
use dagmar_submission::in_place_snapshot::SnapshotLimits;
use serde::{Deserialize, Serialize};

use crate::Project;

/// The tag of scheduled runs.
const TAG: &str = "scheduled";
/// Variables that scheduled runs inherit from the shell that installed the schedule.
const INHERITED_VARIABLES: [&str; 8] = [
    "PATH",
    "VIRTUAL_ENV",
    "PYTHONPATH",
    "DAGMAR_DIR",
    "DOCKER_HOST",
    ENGINE_VARIABLE,
    MOUNTS_VARIABLE,
    CREDENTIALS_VARIABLE,
];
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
    /// Variables that steps need to find their programs, and those of `pass_env`.
    environment: BTreeMap<String, String>,
}

/// A schedule in a list of schedules.
pub struct ScheduleSummary {
    pub name: String,
    /// The path of the pipeline file.
    pub pipeline: PathBuf,
    pub schedule: Schedule,
    pub last_run: Option<RunSummary>,
}

/// The schedule of a pipeline, if it has one. Fails if systemd or cron cannot start its runs
/// correctly, and warns about the settings that they ignore.
pub fn schedule_of(
    pipeline: &CompiledPipeline,
    notices: &Notices,
) -> Result<Option<Schedule>, Error> {
    let graph = graph::decode(&pipeline.graph)
        .map_err(|error| Error::new(Code::BadGraph, error.to_string()))?;
    let settings = &graph.settings;
    let triggers = &graph.settings.triggers;
    let event_triggers = [
        ("on.success", !triggers.success.is_empty()),
        ("on.objects", triggers.objects.is_some()),
    ];

    // Only a coordinator observes events. They can be ignored if a schedule starts runs as well,
    // except with partitions: a partition must not start before all of its triggers have fired.
    let depends_on_events = settings.partition.is_some() || triggers.schedule.is_none();
    if depends_on_events && let Some((key, _)) = event_triggers.iter().find(|(_, is_used)| *is_used)
    {
        return Err(needs_coordinator(&format!("`{key}`")));
    }

    if triggers.schedule.is_none() {
        return Ok(None);
    }
    if let Some(name) = settings.key_parameter() {
        return Err(needs_coordinator(&format!(
            "a scheduled run for each {name}"
        )));
    }
    check_parameters_have_values(pipeline, &graph.parameters)?;

    let limits = [
        ("catch_up", triggers.catch_up.is_some()),
        ("refresh", settings.refresh.is_some()),
        ("max_runs", settings.max_runs.is_some()),
    ];
    for (key, is_used) in event_triggers.into_iter().chain(limits) {
        if is_used {
            notices.warn(format!(
                "`{key}` has no effect on this machine; it needs `dagmar deploy`"
            ));
        }
    }
    if let Some(warning) = skipped_period_warning(settings, dagmar_daemon::clock::wall()) {
        notices.warn(warning);
    }
    settings.schedule()
}

fn needs_coordinator(feature: &str) -> Error {
    Error::new(Code::Usage, format!("{feature} needs a coordinator"))
        .with_help("dagmar dev    starts one on this machine")
        .with_help("dagmar deploy FILE    activates all triggers on it")
}

fn check_parameters_have_values(
    pipeline: &CompiledPipeline,
    declared: &[Parameter],
) -> Result<(), Error> {
    for Parameter { name, is_bound, .. } in declared {
        let is_given = pipeline
            .parameters
            .iter()
            .any(|(given, _)| **given == **name);
        // A bound parameter gets its value from the logical time of each run.
        if !is_given && !is_bound {
            return Err(
                Error::new(Code::Usage, format!("missing value for parameter {name}"))
                    .with_help(format!("dagmar schedule install FILE -p {name}=…")),
            );
        }
    }
    Ok(())
}

/// Installs a schedule in systemd, or in cron if systemd is unavailable. At each due time, `dagmar
/// run` gets the file of `pipeline` and `arguments`. Returns hints for the user.
pub fn install(
    name: &str,
    directory: &Path,
    pipeline: &CompiledPipeline,
    schedule: &Schedule,
    arguments: Vec<String>,
) -> Result<Vec<String>, Error> {
    let context = &pipeline.context;
    let suffix = context
        .python_pipeline
        .as_ref()
        .map(|python| format!(":{}", python.name));
    let file = project_path::from_directory(&context.base_dir, &context.pipeline_file);
    let local = LocalSchedule {
        directory: directory.to_owned(),
        file: format!("{file}{}", suffix.unwrap_or_default()).into(),
        pipeline: context.pipeline().to_owned(),
        cron: schedule.cron.as_str().to_owned(),
        time_zone: schedule.time_zone.clone(),
        arguments,
        environment: captured_environment(pipeline),
    };
    let program = current_exe()?;

    // An earlier installation may have chosen the other scheduler. Both would start each run.
    let uses_systemd = systemd::is_available();
    if !uses_systemd {
        systemd::check_no_timer(name)?;
    }

    local.save(name)?;
    let mut hints = if uses_systemd {
        systemd::install(name, &local, schedule, &program)?;
        if crontab::has_entry(name) {
            crontab::remove(name)?;
        }
        vec![
            "scheduler  systemd (to run while logged out: loginctl enable-linger)".to_owned(),
            format!("logs       journalctl --user -u dagmar-{name}"),
        ]
    } else {
        crontab::install(name, schedule, &program)?;
        vec!["scheduler  cron (crontab -l)".to_owned()]
    };
    hints.push(format!("run now    dagmar schedule start {name}"));
    Ok(hints)
}

/// The variables of the installing shell that scheduled runs get.
fn captured_environment(pipeline: &CompiledPipeline) -> BTreeMap<String, String> {
    let inherited = INHERITED_VARIABLES
        .into_iter()
        .chain(SnapshotLimits::VARIABLES)
        .filter_map(|name| {
            let value = std::env::var(name).ok().filter(|value| !value.is_empty())?;
            Some((name.to_owned(), value))
        });
    let passed = pipeline.passed.iter().flat_map(PassedVariables::values);
    let passed = passed.map(|(name, value)| (name.to_owned(), value.to_owned()));
    inherited.chain(passed).collect()
}

/// All schedules of the user, by name.
pub fn list() -> Result<Vec<ScheduleSummary>, Error> {
    let entries = fs::read_dir(definitions_directory()?)
        .into_iter()
        .flatten()
        .flatten();
    let mut names: Vec<String> = entries
        .filter_map(|entry| {
            let name = entry.file_name().into_string().ok()?;
            name.strip_suffix(EXTENSION).map(str::to_owned)
        })
        .collect();
    names.sort();
    names.into_iter().map(load_summary).collect()
}

fn load_summary(name: String) -> Result<ScheduleSummary, Error> {
    let local = LocalSchedule::load(&name)?;
    let pipeline = local.directory.join(&local.file);
    let last_run = local.last_run();
    Ok(ScheduleSummary {
        name,
        pipeline,
        schedule: local.schedule()?,
        last_run,
    })
}

/// Removes the schedule with this name, or that of a pipeline file in `directory`. Returns its name.
pub fn remove(directory: &Path, name_or_path: &Path) -> Result<String, Error> {
    let query = name_or_path.display();
    for name in [name_for(directory, name_or_path), query.to_string()] {
        let path = definition_path(&name)?;
        if path.exists() {
            systemd::remove(&name)?;
            crontab::remove(&name)?;
            // Remove the definition last, so that the command can be retried after a failure.
            fs::remove_file(&path).map_err(|error| Error::storage("remove", &path, &error))?;
            return Ok(name);
        }
    }

    Err(Error::new(
        Code::NotFound,
        format!("{query} has no schedule on this machine"),
    )
    .with_help("dagmar schedule ls")
    .with_help("dagmar pipeline ls    lists the pipelines that are deployed on a cluster"))
}

/// Names the schedule of a pipeline file; two files never share a name.
pub fn name_for(directory: &Path, file: &Path) -> String {
    let path = directory.join(file);
    let stem: String = file
        .file_stem()
        .unwrap_or_default()
        .to_string_lossy()
        .chars()
        .filter(char::is_ascii_alphanumeric)
        .take(20)
        .collect();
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
            Error::new(
                Code::Damaged,
                format!("cannot read {}: {error}", path.display()),
            )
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

    /// Replaces this process with the run for the latest due time, which may be hours ago if the
    /// machine was asleep. Returns only if that fails.
    pub fn exec(&self, now: WallTime) -> Result<(), Error> {
        let mut command = Command::new(current_exe()?);
        let time = self
            .schedule()?
            .latest_time(now)
            .unwrap_or(now)
            .rfc3339_seconds();
        command.args(["run", "--tag", TAG, "--scheduled-time", &time]);
        command.args(&self.arguments).arg(&self.file);
        let error = command
            .current_dir(&self.directory)
            .envs(&self.environment)
            .exec();
        let message = format!(
            "cannot run {} in {}",
            self.file.display(),
            self.directory.display()
        );
        Err(Error::new(Code::Storage, message).with_detail(error.to_string()))
    }

    /// Whether the pipeline is due in the current minute.
    pub fn is_due(&self, now: WallTime) -> Result<bool, Error> {
        let latest = self.schedule()?.latest_time(now);
        Ok(latest.is_some_and(|time| now.since(time) < Span::from_secs(60)))
    }

    fn schedule(&self) -> Result<Schedule, Error> {
        Schedule::new(&self.cron, self.time_zone.clone())
    }

    /// The latest scheduled run; None if there is none or the directory is unreadable.
    fn last_run(&self) -> Option<RunSummary> {
        let state = self.environment.get("DAGMAR_DIR");
        let directory = ProjectDir::containing(&self.directory, state.map(String::as_str));
        let project = Project::open(directory).ok()?;
        let tag = TAG.to_owned();
        let pipeline = self.pipeline.clone();
        let query = ListRunsQuery {
            tag,
            pipeline,
            ..ListRunsQuery::default()
        };
        let history = project.history().indexed().ok()?;
        history.index.all(query).next()?.ok()
    }
}

fn definitions_directory() -> Result<PathBuf, Error> {
    Ok(configuration_home()?.join("dagmar").join("schedules"))
}

fn definition_path(name: &str) -> Result<PathBuf, Error> {
    // Prevent path traversal through a name from the command line.
    let name = Path::new(name)
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned();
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

    #[test]
    fn a_run_is_due_only_during_its_minute() {
        let schedule = schedule("0 6 * * 1-5", Some("Europe/Oslo"));
        let is_due = |text: &str| schedule.is_due(text.parse::<jiff::Timestamp>().unwrap().into());
        assert!(is_due("2026-12-18T05:00:59Z").unwrap());
        for other in [
            "2026-12-18T04:59:59Z",
            "2026-12-18T05:01:00Z",
            "2026-12-19T05:00:00Z",
        ] {
            assert!(!is_due(other).unwrap(), "{other}");
        }
    }

    #[test]
    fn different_files_get_different_schedule_names() {
        let name = name_for(Path::new("/p"), Path::new("my nightly.yaml"));
        assert!(name.starts_with("mynightly-") && name.len() == 16, "{name}");
        assert_ne!(
            name,
            name_for(Path::new("/q"), Path::new("my nightly.yaml"))
        );
    }
}
