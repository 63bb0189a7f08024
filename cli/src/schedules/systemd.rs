//! Schedules as systemd user timers, each with the service that it starts.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;

use dagmar_common::error::{Code, Error};
use dagmar_common::schedule::Schedule;
use dagmar_storage::files;

use super::{Note, ask};
use dagmar_client::contexts::configuration_home;

/// Whether the user's systemd instance is reachable.
pub(super) fn answers() -> bool {
    control(&["show", "--property=Version"]).is_ok()
}

pub(super) fn install(
    name: &str,
    note: &Note,
    schedule: &Schedule,
    program: &Path,
) -> Result<(), Error> {
    let folder = folder()?;
    fs::create_dir_all(&folder).map_err(|error| Error::storage("make", &folder, &error))?;
    let [timer, service] = units(name).map(|unit| folder.join(unit));
    files::replace(&service, service_text(name, note, program).as_bytes())?;
    files::replace(&timer, timer_text(note, schedule).as_bytes())?;
    control(&["daemon-reload"])?;
    // A running timer picks up new times only when it is restarted.
    control(&["enable", &units(name)[0]])?;
    control(&["restart", &units(name)[0]])
}

pub(super) fn remove(name: &str) -> Result<(), Error> {
    let folder = folder()?;
    let [timer, service] = units(name);
    if !folder.join(&timer).exists() {
        return Ok(());
    }
    control(&["disable", "--now", &timer])?;
    for unit in [timer, service] {
        let path = folder.join(unit);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(Error::storage("remove", &path, &error));
            }
            _ => {}
        }
    }
    control(&["daemon-reload"])
}

/// The timer and the service.
fn units(name: &str) -> [String; 2] {
    ["timer", "service"].map(|kind| format!("dagmar-{name}.{kind}"))
}

fn folder() -> Result<PathBuf, Error> {
    Ok(configuration_home()?.join("systemd").join("user"))
}

fn control(arguments: &[&str]) -> Result<(), Error> {
    let output = ask(Command::new("systemctl").arg("--user").args(arguments))?;
    if output.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    let command = format!("systemctl --user {}", arguments.join(" "));
    Err(Error::new(Code::Storage, format!("{command} failed")).with_detail(said))
}

/// The header of both units. Unescaped percent signs would be specifiers.
fn description(note: &Note) -> String {
    let (file, directory) = (note.file.display(), note.directory.display());
    let text = format!("Dagmar runs {file} in {directory}").replace('%', "%%");
    format!("# Written by `dagmar schedule install`\n[Unit]\nDescription={text}\n")
}

fn service_text(name: &str, note: &Note, program: &Path) -> String {
    let program = program.display().to_string();
    let program = program.replace('\\', "\\\\").replace('"', "\\\"").replace('%', "%%");
    let head = description(note);
    format!("{head}\n[Service]\nType=oneshot\nExecStart=\"{program}\" schedule start {name}\n")
}

/// A run that was missed while the machine slept starts when it wakes.
fn timer_text(note: &Note, schedule: &Schedule) -> String {
    let zone = schedule.time_zone.as_ref().map_or_else(String::new, |zone| format!(" {zone}"));
    let times = schedule.times.systemd_calendars();
    let times: String = times.iter().map(|time| format!("OnCalendar={time}{zone}\n")).collect();
    let head = description(note);
    format!(
        "{head}\n[Timer]\n{times}Persistent=true\nAccuracySec=1s\n\n\
         [Install]\nWantedBy=timers.target\n"
    )
}
