//! A retry tells the user's edit of a file from what the steps of the run did to it.

use crate::support::cache::EditedProject;

const KEPT: &str = "keeps its result";
const CHANGED: &str = "runs: data changed";

/// Runs a pipeline that fails, and checks what a retry would do with the step `s` after each edit.
#[track_caller]
fn check_retry(pipeline: &str, setup: &str, edits: &[(&str, &str)]) {
    let project = EditedProject::new(pipeline);
    project.edit(setup);
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(1));
    for &(edit, expected) in edits {
        project.edit(edit);
        let plan = project.dagmar(&["retry", "r", "--dry-run"]).out;
        let verdict = plan.lines().find_map(|line| line.strip_prefix("s "));
        assert_eq!(verdict.map(str::trim), Some(expected), "`{edit}`: {plan}");
    }
}

#[test]
fn the_write_of_a_later_step_is_no_change_and_hides_no_edit() {
    for written in ["first", "later"] {
        let pipeline = format!(
            "steps:
  s: {{trace: true, command: 'cat data'}}
  write: {{trace: true, needs: [s], command: 'echo {written} > data'}}
  last: {{needs: [write], command: 'false'}}"
        );
        let edits = [("", KEPT), ("echo mine > data", CHANGED)];
        check_retry(&pipeline, "echo first > data", &edits);
    }
}

#[test]
fn an_earlier_step_provides_a_removed_input_again() {
    let pipeline = "steps:
  write: {trace: true, command: 'echo made > data'}
  s: {trace: true, needs: [write], command: 'cat data'}
  last: {needs: [s], command: 'false'}";
    check_retry(pipeline, "", &[("rm data", KEPT)]);
}

#[test]
fn an_earlier_write_that_the_step_never_saw_is_a_change() {
    let pipeline = "steps:
  write: {trace: true, command: 'echo made > data'}
  edit: {needs: [write], command: 'echo untraced > data'}
  s: {trace: true, needs: [edit], command: 'cat data'}
  last: {needs: [s], command: 'false'}";
    check_retry(pipeline, "", &[("echo made > data", CHANGED)]);
}

#[test]
fn a_step_runs_again_if_the_file_that_it_updated_is_gone() {
    let pipeline = "steps:
  s: {trace: true, command: 'echo line >> data'}
  last: {needs: [s], command: 'false'}";
    let edits = [("", KEPT), ("rm data", "runs: data was removed")];
    check_retry(pipeline, "echo first > data", &edits);
}
