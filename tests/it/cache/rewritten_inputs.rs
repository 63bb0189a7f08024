//! A retry tells the user's edit of a file from what the steps of the run did to it.

use crate::support::cache::EditedProject;

const KEPT: &str = "keeps its result";
const CHANGED: &str = "runs: file data changed";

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
    let edits = [("", KEPT), ("rm data", "runs: file data was removed")];
    check_retry(pipeline, "echo first > data", &edits);
}

#[test]
fn a_new_entry_counts_in_a_directory_that_the_step_made_and_listed() {
    let pipeline = "steps:
  s: {trace: true, command: 'mkdir -p data; ls data'}
  last: {needs: [s], command: 'false'}";
    let edits = [("", KEPT), ("touch data/a", "runs: file data/a was added")];
    check_retry(pipeline, "", &edits);
}

#[test]
fn an_edited_credential_file_is_a_change() {
    let pipeline = "steps:
  s: {trace: true, command: 'cat api.key'}
  last: {needs: [s], command: 'false'}";
    let edits = [
        ("", KEPT),
        ("echo 2 > api.key", "runs: file api.key changed"),
    ];
    check_retry(pipeline, "echo 1 > api.key", &edits);
}

#[test]
fn the_original_of_a_file_that_was_updated_in_a_copy_counts() {
    let project =
        EditedProject::new("steps: {s: {trace: true, command: 'cat data; echo b >> data'}}");
    project.edit("echo --isolated > $OUT/flags; echo a > data");
    project.run();
    project.edit("echo mine > data");
    let plan = project.dagmar(&["retry", "r1", "pipeline.yaml", "--dry-run"]);
    assert!(plan.out.contains(CHANGED), "{plan:?}");
}

#[test]
fn a_retry_does_not_take_the_result_that_another_run_got_from_the_edit() {
    let project = EditedProject::new("steps: {s: {trace: true, command: 'echo $WHO $(cat data)'}}");
    project.check(&[
        ("echo 1 > data", "s", "1"),
        (
            "echo 2 > data; echo WHO=other > $OUT/variables",
            "s",
            "other 2",
        ),
    ]);
    project.edit("rm $OUT/variables");
    project.dagmar(&["retry", "r1"]);
    assert_eq!(project.dagmar(&["logs", "r1/s"]).out, "1\n2\n");
}

#[test]
fn a_retry_keeps_a_step_whose_input_is_made_again_with_the_same_content() {
    let project = EditedProject::new(
        "steps:
  m: {trace: true, command: 'sort in > made'}
  s: {trace: true, needs: [m], command: 'cat made /proc/sys/kernel/random/uuid > out'}",
    );
    project.edit("seq 2 > in");
    project.run();
    let first = project.project.read("out");
    project.edit("seq 2 | tac > in");
    assert_eq!(project.dagmar(&["retry", "r1"]).code, Some(0));
    assert_eq!(project.project.read("out"), first);
}
