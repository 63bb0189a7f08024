//! Pipelines as Rust programs: the example of the repository, with its functions.

use std::process::{Command, Stdio};

use crate::support::project::{CommandOutput, RunningCommand, TestProject};

fn squares(project: &TestProject, numbers: &str) -> CommandOutput {
    let dagmar = project.command(&[]);
    let mut command = Command::new(env!("CARGO_BIN_EXE_test-squares"));
    command.current_dir(project.path("")).env("DAGMAR_BIN", dagmar.get_program());
    command.env("DAGMAR_PRM_numbers", numbers);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    RunningCommand::start(command).end()
}

#[test]
fn steps_call_functions_of_the_program() {
    let project = TestProject::new();
    let said = squares(&project, "[1, 2, 3, 4]");
    assert!(said.out.ends_with(" in all: 30\n"), "{said:?}");
    assert_eq!(project.dagmar(&["logs", "@latest/tell"]).out, "30\n");
    let failed = squares(&project, "[99999999999]");
    assert_eq!(failed.code, Some(1), "{failed:?}");
    assert!(failed.err.contains("square: this number is too large"), "{failed:?}");
    assert!(failed.err.contains("Error: "), "{failed:?}");
    assert!(failed.err.ends_with(" did not succeed\n"), "{failed:?}");
}
