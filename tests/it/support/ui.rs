//! A running `dagmar ui`.

use std::fs::File;

use crate::support::project::{RunningCommand, TestProject, until};

/// Starts `dagmar ui` and returns its address, too.
pub fn page(project: &TestProject, arguments: &[&str]) -> (RunningCommand, String) {
    let mut command = project.command(&[&["ui", "--no-browser"], arguments].concat());
    command.stdout(File::create(project.path("address")).expect("the room can be written"));
    let page = RunningCommand::start(command);
    let address = until("the page has an address", || {
        Some(project.read("address")).filter(|address| address.ends_with('\n'))
    });
    (page, address.trim().to_owned())
}
