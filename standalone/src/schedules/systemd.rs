//! Schedules as systemd user timers, each with the service that it starts.
//!
//! `dagmar schedule install` writes two units. At each due time, the timer starts the service,
//! which runs `dagmar schedule start NAME`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use dagmar_client::contexts::configuration_home;
use dagmar_common::error::{Code, Error, shell_quote};
use dagmar_common::schedule::Schedule;
use dagmar_storage::files;

use super::{LocalSchedule, capture_output};

/// Whether the user's systemd instance is reachable.
pub(super) fn is_available() -> bool {
    systemctl(&["show", "--property=Version"]).is_ok()
}

pub(super) fn install(
    name: &str,
    local: &LocalSchedule,
    schedule: &Schedule,
    program: &Path,
) -> Result<(), Error> {
    let directory = unit_directory()?;
    fs::create_dir_all(&directory).map_err(|error| Error::storage("create", &directory, &error))?;
    let timer = timer_unit(name);
    let service = service_unit(name);
    files::replace(
        &directory.join(service),
        service_text(name, local, program).as_bytes(),
    )?;
    files::replace(
        &directory.join(&timer),
        timer_text(local, schedule).as_bytes(),
    )?;
    systemctl(&["daemon-reload"])?;
    systemctl(&["enable", &timer])?;
    // A running timer picks up new times only when it is restarted.
    systemctl(&["restart", &timer])
}

pub(super) fn remove(name: &str) -> Result<(), Error> {
    let directory = unit_directory()?;
    let timer = timer_unit(name);
    if !directory.join(&timer).exists() {
        return Ok(());
    }
    systemctl(&["disable", "--now", &timer])?;
    for unit in [timer, service_unit(name)] {
        let path = directory.join(unit);
        files::remove_if_exists(&path)?;
    }
    systemctl(&["daemon-reload"])
}

/// Fails if the schedule has a timer. Call it before falling back to cron: a systemd that is
/// unreachable from this session may still be running that timer.
pub(super) fn check_no_timer(name: &str) -> Result<(), Error> {
    let path = unit_directory()?.join(timer_unit(name));
    if !path.exists() {
        return Ok(());
    }

    let path = shell_quote(&path.to_string_lossy());
    let message = format!("{name} has a systemd timer, but systemd is unreachable");
    Err(Error::new(Code::Usage, message)
        .with_detail("an entry in cron as well would start each run twice")
        .with_help("dagmar schedule install FILE    in a login session")
        .with_help(format!("rm {path}    if systemd no longer runs for you")))
}

fn timer_unit(name: &str) -> String {
    format!("dagmar-{name}.timer")
}

fn service_unit(name: &str) -> String {
    format!("dagmar-{name}.service")
}

fn unit_directory() -> Result<PathBuf, Error> {
    Ok(configuration_home()?.join("systemd").join("user"))
}

fn systemctl(arguments: &[&str]) -> Result<(), Error> {
    let output = capture_output(Command::new("systemctl").arg("--user").args(arguments))?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    let command = format!("systemctl --user {}", arguments.join(" "));
    Err(Error::new(Code::Storage, format!("{command} failed")).with_detail(stderr))
}

/// The header of both units. Unescaped percent signs would be specifiers.
fn unit_header(local: &LocalSchedule) -> String {
    let file = local.file.display();
    let directory = local.directory.display();
    let text = format!("Dagmar runs {file} in {directory}").replace('%', "%%");
    format!("# Written by `dagmar schedule install`\n[Unit]\nDescription={text}\n")
}

fn service_text(name: &str, local: &LocalSchedule, program: &Path) -> String {
    let program = program
        .display()
        .to_string()
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('%', "%%");
    let head = unit_header(local);
    format!("{head}\n[Service]\nType=oneshot\nExecStart=\"{program}\" schedule start {name}\n")
}

/// With `Persistent`, a run that was missed while the machine slept starts when it wakes.
fn timer_text(local: &LocalSchedule, schedule: &Schedule) -> String {
    let zone = schedule
        .time_zone
        .as_ref()
        .map_or_else(String::new, |zone| format!(" {zone}"));
    let times: String = schedule
        .cron
        .systemd_calendars()
        .iter()
        .map(|time| format!("OnCalendar={time}{zone}\n"))
        .collect();
    let head = unit_header(local);
    format!(
        "{head}\n[Timer]\n{times}Persistent=true\nAccuracySec=1s\n\n\
         [Install]\nWantedBy=timers.target\n"
    )
}
