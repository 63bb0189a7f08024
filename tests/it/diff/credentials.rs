//! A comparison shows neither the text nor the hash of a credential file.

use super::{assert_diff, diff_with};
use crate::support::project::{CommandOutput, TestProject};

#[test]
fn a_password_in_an_ordinary_file_is_not_shown() {
    let pipeline = "steps: {a: {trace: true, command: wc -c db.yaml}}";
    let diff = diff_with(
        pipeline,
        "db.yaml",
        ["password: hunter2", "password: hunter23"],
    );
    assert_diff(&diff, 1, "credential file db.yaml");
    assert!(!diff.out.contains("hunter"), "{diff:?}");
}

/// Only the second run declares that the file `vault` holds secrets.
fn diff_after_declaring_secrets(step: &str) -> CommandOutput {
    let project = TestProject::with(&format!("steps: {{a: {{{step}}}}}"));
    project.write("vault", "KEY=hunter2\n");
    assert_eq!(project.dagmar(&["run", "--run-id", "one"]).code, Some(0));

    let secrets = "secrets: {type: dotenv, location: vault}";
    project.write(
        "pipeline.yaml",
        &format!("{secrets}\nsteps: {{a: {{secrets: [KEY], {step}}}}}"),
    );
    project.write("vault", "KEY=hunter23\n");
    assert_eq!(project.dagmar(&["run", "--run-id", "two"]).code, Some(0));
    project.dagmar(&["diff", "one", "two"])
}

#[test]
fn an_input_is_hidden_if_either_run_takes_secrets_from_it() {
    let diff = diff_after_declaring_secrets("command: wc -c vault");
    assert_diff(&diff, 1, "credential file vault");
    assert!(!diff.out.contains("hunter"), "{diff:?}");
}

#[test]
fn a_result_is_hidden_if_either_run_takes_secrets_from_it() {
    let diff = diff_after_declaring_secrets("trace: true, command: echo KEY=$DAGMAR_RUN > vault");
    assert_diff(&diff, 1, "file vault  hidden → hidden");
}
