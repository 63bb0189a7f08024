//! A running `dagmar ui`.

use std::fs::File;

use crate::support::project::{RunningCommand, TestProject, wait_until};

/// Starts `dagmar ui` and returns its address, too.
pub fn start_ui(project: &TestProject, arguments: &[&str]) -> (RunningCommand, String) {
    let mut command = project.command(&[&["ui", "--no-browser"], arguments].concat());
    command.stdout(File::create(project.path("address")).expect("the directory is writable"));
    let ui = RunningCommand::start(command);
    let address = wait_until("the web UI has an address", || {
        Some(project.read("address")).filter(|address| address.ends_with('\n'))
    });
    (ui, address.trim().to_owned())
}
