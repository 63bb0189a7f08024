//! What the original has left behind must not stand in for the work of a step.

use std::os::unix::fs::symlink;

use rustix::process::Signal;

use crate::support::project::{TestProject, wait_until};
use crate::support::reproduce::{DIFFERENT, NOT_VERIFIED, SAME, assert_report, dagmar, imported};

const SCRIPT: &str = "steps: {a: {command: sh a.sh}}";
const TWO_SCRIPTS: &str = "steps: {a: {command: sh a.sh}, b: {needs: [a], command: sh b.sh}}";
const TRAIN_ONCE: &str = "[ -e model ] || echo $DAGMAR_RUN > model";

#[track_caller]
fn assert_model_is_suspect(project: &TestProject) {
    let report = project.dagmar(&["reproduce", "r"]);
    assert_report(
        &report,
        NOT_VERIFIED,
        &["model, which the original may have written"],
    );
}

#[test]
fn an_intermediate_file_is_not_restored_even_if_it_was_touched() {
    let project = TestProject::with(TWO_SCRIPTS);
    project.write("a.sh", TRAIN_ONCE);
    project.write("b.sh", "exit 1");
    dagmar(&project, "run --trace --run-id r", 1);

    project.write("model", "r\n");
    project.write("b.sh", "cat model");
    dagmar(&project, "retry r", 0);
    dagmar(&project, "reproduce r --run-id s", DIFFERENT);
    assert_eq!(dagmar(&project, "logs s/b", 0).out, "s\n");
}

#[test]
fn the_changes_of_a_failed_attempt_are_undone_and_the_users_fix_is_not() {
    let project = TestProject::with(SCRIPT);
    project.write("a.sh", "echo new > model; ln -sf model link; exit 1");
    project.write("model", "old\n");
    symlink("a.sh", project.path("link")).unwrap();
    dagmar(&project, "run --run-id r", 1);

    project.write("a.sh", "cat model; readlink link");
    dagmar(&project, "retry r", 0);
    let report = dagmar(&project, "reproduce r --run-id s", DIFFERENT);
    assert_report(&report, DIFFERENT, &["file model changed"]);
    assert!(!report.out.contains("may have written"), "{report:?}");
    assert_eq!(dagmar(&project, "logs s/a", 0).out, "old\na.sh\n");
}

#[test]
fn a_repeated_step_may_have_read_its_own_earlier_write() {
    let project = TestProject::with(SCRIPT);
    project.write("a.sh", "echo new > model; exit 1");
    project.write("model", "old");
    dagmar(&project, "run --trace --run-id r", 1);

    project.write("a.sh", "cat model > /dev/null; echo new > model");
    dagmar(&project, "retry r", 0);
    assert_model_is_suspect(&project);
}

#[test]
fn leftovers_that_are_too_many_to_list_are_suspect() {
    let project = TestProject::with(SCRIPT);
    project.write(
        "a.sh",
        "cat model || { touch $(seq -f %0200g 90); echo 1 > model; exit 1; }",
    );
    dagmar(&project, "run --run-id r", 1);
    dagmar(&project, "retry r", 0);
    assert_model_is_suspect(&project);
}

#[test]
fn a_file_that_appears_after_a_lost_attempt_is_suspect() {
    let outside = TestProject::new();
    let started = outside.path("started");
    let project = TestProject::with(SCRIPT);
    project.write(
        "a.sh",
        &format!(
            "mkdir {} && tail -f /dev/null; cat model",
            started.display()
        ),
    );
    let owner = project.start_run("r");
    wait_until("the step runs", || started.exists().then_some(()));
    owner.signal(Signal::KILL);
    owner.wait();
    project.wait_until_idle();
    dagmar(&project, "resume r", 1);

    project.write("model", "1");
    dagmar(&project, "retry r", 0);
    assert_model_is_suspect(&project);
}

#[test]
fn an_outside_file_from_before_a_retry_is_suspect() {
    let outside = TestProject::new();
    let model = outside.path("model").display().to_string();
    let project = TestProject::with(SCRIPT);
    project.write("a.sh", &format!("cat {model} || ! echo 1 > {model}"));
    dagmar(&project, "run --run-id r", 1);
    dagmar(&project, "retry r", 0);
    assert_model_is_suspect(&project);
}

#[test]
fn a_retry_does_not_get_the_files_of_a_step_that_runs_again() {
    let project = TestProject::with(SCRIPT);
    project.write("a.sh", "[ ! -e model ] && echo 1 > model");
    dagmar(&project, "run --trace --run-id r", 0);
    dagmar(&project, "retry r --original --step a", 0);
}

#[test]
fn rewriting_a_result_in_the_project_of_the_original_proves_nothing() {
    let project = TestProject::with(SCRIPT);
    project.write(
        "a.sh",
        &format!("echo 1 > {}; echo done", project.path("model").display()),
    );
    dagmar(&project, "run --trace --run-id r", 0);
    let report = imported(&project, "r").dagmar(&["reproduce", "r", "--ignore", "names:."]);
    assert_report(&report, NOT_VERIFIED, &["used the working tree"]);
    dagmar(&project, "reproduce r --ignore model", SAME);
}

#[test]
fn a_result_from_an_earlier_run_is_computed_again() {
    let project = TestProject::with("steps: {a: {trace: true, command: sh a.sh}}");
    project.write("a.sh", TRAIN_ONCE);
    dagmar(&project, "run --run-id first", 0);
    dagmar(&project, "run --use-cached first --run-id r", 0);
    let report = dagmar(&project, "reproduce r", DIFFERENT);
    assert!(!report.out.contains("→ none"), "{report:?}");
}
