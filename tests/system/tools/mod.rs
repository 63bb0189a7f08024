//! The external tools of these tests. A missing tool fails the test with a hint.

pub mod azurite;
pub mod bucket;
pub mod hosts;
pub mod servers;
pub mod small_disk;
pub mod strace;

use std::ffi::OsString;
use std::process::Command;

use crate::support::python::interpreter;

#[track_caller]
pub fn require(is_available: bool, requirement: &str) {
    assert!(
        is_available,
        "this test needs {requirement} (see \"System tests\" in tests/README.md)"
    );
}

#[track_caller]
pub fn require_root() {
    require(rustix::process::geteuid().is_root(), "root");
}

#[track_caller]
pub fn require_program(program: &str, package: &str) {
    let exists = Command::new(program).arg("--version").output().is_ok();
    require(exists, &format!("`{program}` from the package {package}"));
}

#[track_caller]
pub fn require_python(modules: &str, package: &str) {
    let import = Command::new(interpreter())
        .args(["-c", &format!("import {modules}")])
        .output();
    let requirement =
        format!("{package} in `python3`, or in the interpreter that DAGMAR_PYTHON names");
    require(
        import.is_ok_and(|import| import.status.success()),
        &requirement,
    );
}

#[track_caller]
pub fn require_variable(name: &str, meaning: &str) -> OsString {
    let value = std::env::var_os(name);
    require(value.is_some(), &format!("{name}, {meaning}"));
    value.unwrap_or_default()
}
