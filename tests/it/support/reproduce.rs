//! The reports of `dagmar reproduce`, and runs that have moved to another directory.

use crate::support::project::{CommandOutput, TestProject};

pub const SAME: i32 = 0;
pub const DIFFERENT: i32 = 1;
pub const NOT_VERIFIED: i32 = 8;

/// Asserts the exit code, and that stdout has these texts.
#[track_caller]
pub fn assert_report(output: &CommandOutput, code: i32, texts: &[&str]) {
    assert_eq!(output.code, Some(code), "{output:?}");
    for text in texts {
        assert!(output.out.contains(text), "no `{text}` in {output:?}");
    }
}

/// Runs a command whose arguments have no spaces, and asserts its exit code.
#[track_caller]
pub fn dagmar(project: &TestProject, line: &str, code: i32) -> CommandOutput {
    let output = project.dagmar(&line.split_whitespace().collect::<Vec<_>>());
    assert_eq!(output.code, Some(code), "{line}: {output:?}");
    output
}

/// A new directory into which a run has been imported.
pub fn imported(project: &TestProject, run: &str) -> TestProject {
    let other = TestProject::new();
    dagmar(
        project,
        &format!("export {run} -o {}", other.path("run.tar").display()),
        0,
    );
    dagmar(&other, "import run.tar", 0);
    other
}
