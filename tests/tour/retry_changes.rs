//! Runs that are fixed or exported: what is reused, what counts as a change, and what is excluded.

use std::fs::File;
use std::os::unix::fs::symlink;
use std::time::{Duration, SystemTime};

use serde_json::json;

use crate::support::project::{CommandOutput, TestProject};

/// Runs a command and asserts its exit code.
#[track_caller]
fn run_expecting(project: &TestProject, command: &str, code: i32) -> CommandOutput {
    let output = project.dagmar(&command.split_whitespace().collect::<Vec<_>>());
    assert_eq!(output.code, Some(code), "{command}: {output:?}");
    output
}

const ITEMS: &str = "
steps:
  each:
    type: map
    iterate_on: numbers
    iterate_as: n
    branch:
      steps:
        add: {command: 'sum=$(expr $n + 1)', returns: [sum]}
        look: {with: {all: $numbers}, command: 'echo $all'}
";

#[test]
fn fixing_a_typo_in_one_list_item_reruns_one_item() {
    let project = TestProject::with(ITEMS);
    run_expecting(&project, r#"run --run-id r -p numbers=[1,"x",3]"#, 1);
    let edits = [
        (
            "[1,2,3]",
            "keeps 2 results, runs for 1 item: new item",
            json!([2, 3, 4]),
        ),
        (
            "[7,2,3,4]",
            "keeps 2 results, runs for 2 items",
            json!([8, 3, 4, 5]),
        ),
        ("[7,2]", "2 steps keep their results", json!([8, 3])),
    ];
    for (list, expected, sums) in edits {
        let stderr = run_expecting(&project, &format!("retry r -p numbers={list}"), 0).err;
        assert!(
            stderr.contains(expected) && stderr.contains("look  runs: parameter numbers"),
            "{stderr}"
        );
        assert_eq!(
            project.run_log("r").expect("a run log")["parameters"]["sum"],
            sums
        );
    }
}

#[test]
fn a_retried_run_keeps_its_configuration_and_its_values() {
    let steps = "steps: {a: {secrets: [KEY], command: 'echo $x $y ${#KEY}; false'}}";
    let project = TestProject::with(steps);
    project.write("c.yaml", "secrets: {type: dotenv}");
    project.write(".env", "KEY=abcdef");
    run_expecting(&project, "run --run-id r -c c.yaml -p x=5", 1);
    project.write("pipeline.yaml", &steps.replace("false", "true"));
    project.write("values.yaml", "y: 7");
    run_expecting(&project, "retry r --params values.yaml", 0);
    assert_eq!(run_expecting(&project, "logs r/a:2", 0).out, "5 7 6\n");
}

#[test]
fn a_reused_result_overwrites_no_edited_file() {
    let project = TestProject::with(
        "steps: {a: {command: echo draft > r.md, catalog: {put: [r.md]}}, b: {command: 'false'}}",
    );
    run_expecting(&project, "run --run-id r", 1);
    project.write("r.md", "mine");

    // An edit within a few milliseconds would count as the work of a step.
    let later = SystemTime::now() + Duration::from_secs(60);
    File::open(project.path("r.md"))
        .and_then(|file| file.set_modified(later))
        .expect("the file is writable");
    for command in [
        "retry r",
        "run --use-cached r",
        "run --use-cached r --detach",
    ] {
        assert!(
            run_expecting(&project, command, 2)
                .err
                .contains("r.md has local changes")
        );
        assert_eq!(
            (project.read("r.md"), project.live_runs()),
            ("mine".to_owned(), Vec::new())
        );
    }
}

#[test]
fn a_metric_is_compared_like_a_value() {
    let steps = "steps: {a: {command: export DAGMAR_TRACK_loss=$$}}";
    let project = TestProject::with(steps);
    run_expecting(&project, "run --run-id r", 0);
    assert!(
        run_expecting(&project, "reproduce r", 1)
            .out
            .contains("a  metric loss  different")
    );

    project.write(
        "pipeline.yaml",
        &steps.replace("{command", "{varies: [loss], command"),
    );
    run_expecting(&project, "run --run-id s", 0);
    run_expecting(&project, "reproduce s", 0);
}

#[test]
fn secret_files_and_earlier_exports_are_not_exported() {
    let project = TestProject::with(
        "secrets: {type: dotenv, location: prod.env}\nsteps: {a: {secrets: [KEY], command: cat n}}",
    );
    project.write("real.env", "KEY=canary-1234");
    symlink("real.env", project.path("prod.env")).expect("the link is new");
    project.write("n", "7\n");
    for (run, flags) in [("first", ""), ("second", "--isolated")] {
        run_expecting(&project, &format!("run --run-id {run} {flags}"), 0);
        run_expecting(&project, &format!("export {run}"), 0);
        let bytes = project.read_bytes(".", &format!("{run}.tar"));
        let text = String::from_utf8_lossy(&bytes);
        assert!(
            !text.contains("canary-1234") && !text.contains("first.tar"),
            "{run}"
        );
    }

    let other = TestProject::new();
    other.write("prod.env", "KEY=another-one");
    run_expecting(
        &other,
        &format!("import {}", project.path("first.tar").display()),
        0,
    );
    run_expecting(&other, "reproduce first --run-id again --input prod.env", 0);
    assert_eq!(run_expecting(&other, "logs again/a", 0).out, "7\n");
}

#[test]
fn a_shell_leaves_no_run_behind() {
    let project = TestProject::with("steps: {a: {command: 'false'}}");
    run_expecting(&project, "run --run-id r", 1);
    run_expecting(&project, "shell r/a", 0);
    assert_eq!(project.list(".dagmar/runs"), ["r"]);
}

#[test]
fn a_shorter_list_is_a_change_though_no_step_runs() {
    let project = TestProject::with(&ITEMS.replace("with: {all: $numbers}, ", ""));
    run_expecting(&project, "run --run-id r -p numbers=[1,2]", 0);
    run_expecting(&project, "retry r -p numbers=[1]", 0);
    assert_eq!(
        project.run_log("r").expect("a run log")["parameters"]["sum"],
        json!([2])
    );
}

const SORTED: &str = "
steps:
  a: {command: 'sort -o t t', catalog: {put: [t]}}
  b: {needs: [a], command: 'echo z >> t; false', catalog: {get: [t]}}
";

#[test]
fn what_a_failed_step_did_to_an_artifact_is_undone_for_its_retry() {
    let project = TestProject::with(SORTED);
    project.write("t", "a\n");
    for command in ["run --run-id r", "retry r", "retry r"] {
        run_expecting(&project, command, 1);
        assert_eq!(project.read("t"), "a\nz\n");
    }
}

#[test]
fn a_file_of_the_project_counts_for_the_step_that_puts_its_copy() {
    let project = TestProject::with(&format!("trace: true{SORTED}"));
    project.write("t", "a\n");
    run_expecting(&project, "run --run-id r --isolated", 1);
    project.write("t", "mine\n");
    assert!(
        run_expecting(&project, "retry r", 1)
            .err
            .contains("a  runs: file t changed")
    );
}
