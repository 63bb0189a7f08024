//! A Python interpreter with third-party packages.

use std::process::Command;

use crate::support::project::TestProject;

/// The interpreter with the libraries that tests need, as `DAGMAR_PYTHON` names it.
pub fn interpreter() -> String {
    std::env::var("DAGMAR_PYTHON").unwrap_or_else(|_| "python3".to_owned())
}

pub fn python(project: &TestProject, arguments: &[&str]) -> Command {
    let mut command = Command::new(interpreter());
    command
        .args(arguments)
        .current_dir(project.path(""))
        .env("PYTHONPATH", project.path(""));
    command
}
