//! A Python interpreter with third-party packages, and the bytecode of the SDK.

use std::process::Command;
use std::sync::Once;

use tempfile::TempDir;

use crate::support::project::TestProject;
use crate::support::repository;

/// Compiles the copy of the SDK that workers install, and the one in the directory `source`.
const COMPILE_SDK: &str = r#"
steps:
  compile:
    command: |
      installed=$(python3 -c 'import dagmar; print(dagmar.__path__[0])')
      python3 -m compileall -q "$installed" "$source"
"#;

/// Writes the bytecode of the SDK if Python is told not to, as in many containers. Every Python
/// step would otherwise compile the SDK again. A failure only makes the tests slower.
pub fn compile_sdk() {
    static COMPILED: Once = Once::new();
    if std::env::var_os("PYTHONDONTWRITEBYTECODE").is_none() {
        return;
    }
    COMPILED.call_once(|| {
        let directory = TempDir::new().expect("a temporary directory");
        std::fs::write(directory.path().join("pipeline.yaml"), COMPILE_SDK)
            .expect("the directory is writable");
        let source = format!("source={}", repository::path("sdk/python/src").display());
        Command::new(env!("CARGO_BIN_EXE_test-dagmar"))
            .args(["run", "--local", "-p", &source])
            .current_dir(&directory)
            .output()
            .expect("the program starts");
    });
}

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
