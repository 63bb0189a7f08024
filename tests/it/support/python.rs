//! A Python interpreter with third-party packages.

use std::io::Write;
use std::process::Command;

use crate::support::project::TestProject;

/// The interpreter with the libraries that tests need, as `DAGMAR_PYTHON` names it.
pub fn interpreter() -> String {
    std::env::var("DAGMAR_PYTHON").unwrap_or_else(|_| "python3".to_owned())
}

pub fn python(project: &TestProject, arguments: &[&str]) -> Command {
    let mut command = Command::new(interpreter());
    command.args(arguments).current_dir(project.path("")).env("PYTHONPATH", project.path(""));
    command
}

/// Whether Python has these modules; says so if not.
pub fn has(project: &TestProject, modules: &str, package: &str) -> bool {
    let tried = python(project, &["-c", &format!("import {modules}")]).output();
    let has_them = tried.is_ok_and(|tried| tried.status.success());
    if !has_them {
        skip(&format!("libraries for Python: install {package}, or name a Python that has it"));
    }
    has_them
}

/// Says that a test is skipped on this machine. CI must have all that tests need, so it fails
/// there.
pub fn skip(why: &str) {
    assert!(std::env::var_os("CI").is_none(), "skipped in CI: {why}");
    // Not `eprintln!`, which the test runner hides.
    let says = format!("-- SKIPPED: {why}\n");
    std::io::stderr().write_all(says.as_bytes()).expect("stderr can be written");
}
