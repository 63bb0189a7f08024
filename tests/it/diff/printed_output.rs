//! What a step prints is one of its results.

use super::{assert_diff, diff_with};
use crate::support::project::TestProject;
use crate::support::service::on_each_backend;

#[test]
fn stdout_is_compared_even_for_a_result_of_an_earlier_run() {
    on_each_backend("steps: {a: {command: cat score, trace: true}}", |target| {
        for (run, score) in [("one", "0.75"), ("two", "0.76")] {
            target.project.write("score", &format!("fit\n{score}\n"));
            target.dagmar(&["run", "--run-id", run]);
        }
        target.dagmar(&["run", "--use-cached", "two", "--run-id", "reused"]);

        let diff = |left, right| target.dagmar(&["diff", left, right]);
        let line = "a\n  stdout  line 2: 0.75 → line 2: 0.76\n";
        assert_diff(&diff("one", "two"), 1, line);
        assert_diff(&diff("one", "reused"), 1, line);
        assert_diff(&diff("two", "reused"), 0, "same results");
    });
}

#[test]
fn stderr_and_the_order_of_the_streams_are_no_results() {
    let pipeline = "steps: {a: {command: sh s, trace: true}}";
    let swapped = diff_with(pipeline, "s", ["echo a; echo b >&2", "echo b >&2; echo a"]);
    assert_diff(&swapped, 0, "same results");
    let stderr = diff_with(pipeline, "s", ["echo a >&2", "echo b >&2"]);
    assert_diff(&stderr, 0, "differ only on stderr");

    let varying = "steps: {a: {command: cat s, trace: true, varies: [stdout]}}";
    assert_diff(&diff_with(varying, "s", ["a", "b"]), 0, "same results");
}

#[test]
fn masked_output_is_the_same_only_if_the_secrets_are() {
    let pipeline = "
secrets: {type: dotenv}
steps: {a: {secrets: [KEY], trace: true, command: 'echo $KEY'}}";
    let changed = diff_with(pipeline, ".env", ["KEY=first-secret", "KEY=other-secret"]);
    assert_diff(&changed, 8, "a: stdout, because a secret is masked");
    let unchanged = diff_with(pipeline, ".env", ["KEY=first-secret"; 2]);
    assert_diff(&unchanged, 0, "same results");
}

#[test]
fn a_removed_log_is_not_the_same_as_no_output() {
    let project = TestProject::with("steps: {a: {command: echo 1}}");
    project.dagmar(&["run", "--run-id", "first"]);
    for run in ["one", "two"] {
        project.dagmar(&["run", "--use-cached", "first", "--run-id", run]);
    }
    assert_eq!(project.dagmar(&["rm", "first"]).code, Some(0));
    assert_diff(
        &project.dagmar(&["diff", "one", "two"]),
        8,
        "a log is missing",
    );
}
