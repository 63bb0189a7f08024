//! A scheduled pipeline in a project with fake scheduler programs.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use crate::support::project::{CommandOutput, RunningCommand, TestProject};

pub const NIGHTLY: &str = "
on: {schedule: {cron: 0 6 * * MON-FRI, time_zone: Europe/Oslo}}
parameters: {city: {type: text}}
steps: {tell: {command: 'echo $city >> told; helper >> told'}}
";

/// A project whose programs come first in PATH.
pub fn project(pipeline: &str, programs: &[(&str, &str)]) -> TestProject {
    let project = TestProject::with(pipeline);
    fs::create_dir(project.path("bin")).expect("the directory is writable");
    for (name, text) in programs {
        let path = format!("bin/{name}");
        project.write(&path, text);
        let mode = fs::Permissions::from_mode(0o755);
        fs::set_permissions(project.path(&path), mode).expect("it is ours");
    }
    project
}

/// Runs a command with the project as the home directory.
pub fn dagmar(project: &TestProject, arguments: &[&str]) -> CommandOutput {
    RunningCommand::start(command(project, arguments)).wait()
}

pub fn command(project: &TestProject, arguments: &[&str]) -> Command {
    let path = std::env::var("PATH").unwrap_or_default();
    let mut command = project.command(arguments);
    command.env("PATH", format!("{}:{path}", project.path("bin").display()));
    command
        .env("HOME", project.path(""))
        .env_remove("XDG_CONFIG_HOME");
    command
}
