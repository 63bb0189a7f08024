//! A file that was not compared never counts as equal.

use super::{assert_diff, diff_with};
use crate::support::project::{CommandOutput, TestProject};

/// Compares two runs of a traced step with these scripts. An earlier step creates the file `old`.
fn diff_of_scripts(scripts: [&str; 2]) -> CommandOutput {
    let pipeline = "
steps:
  a: {trace: true, command: echo > old}
  b: {trace: true, command: sh s, needs: [a]}";
    diff_with(pipeline, "s", scripts)
}

#[test]
fn the_files_of_an_untraced_step_are_not_the_same() {
    let diff = diff_with("steps: {a: {command: cp in out}}", "in", ["1", "2"]);
    assert_diff(&diff, 8, "not compared\n  the undeclared files of 1 step");
    assert!(diff.err.contains("dagmar run --trace"), "{diff:?}");
}

#[test]
fn a_file_outside_the_project_is_a_result() {
    let outside = TestProject::new();
    let write = |text| format!("printf '{text}' > {}", outside.path("model").display());
    assert_diff(&diff_of_scripts([&write("1"), &write("2")]), 1, "/model  ");
    assert_diff(&diff_of_scripts([&write("1"), ""]), 8, "only one run wrote");
    assert_diff(&diff_of_scripts([&write(""), ""]), 0, "same results");
}

#[test]
fn a_deletion_in_one_run_is_not_the_same() {
    assert_diff(&diff_of_scripts(["", "rm old"]), 8, "only one run deleted");
    assert_diff(&diff_of_scripts(["rm old", "rm -f old"]), 0, "same results");
    assert_diff(&diff_of_scripts(["", "echo > t; rm t"]), 0, "same results");
}

#[test]
fn the_log_of_a_step_is_only_a_possible_cause() {
    let edited = diff_of_scripts(["echo 1 >> log", "echo 2 >> log"]);
    assert_diff(&edited, 1, "possible causes\n  file log ");
    assert_diff(&edited, 1, "caused by\n  file s ");
}
