//! Recorded code neither reads nor replaces the user's files unasked.

use crate::support::project::TestProject;
use crate::support::reproduce::{NOT_VERIFIED, assert_report, dagmar, imported};

#[test]
fn changed_code_does_not_overwrite_an_outside_result() {
    let outside = TestProject::new();
    let model = outside.path("model.pkl").display().to_string();
    let project = TestProject::with("steps: {a: {cache: true, command: sh a.sh}}");
    project.write("a.sh", &format!("echo 1 > {model}"));
    dagmar(&project, "run --run-id r", 0);

    project.write("a.sh", &format!("echo 2 > {model}"));
    dagmar(&project, "reproduce r --with-changes", NOT_VERIFIED);
    assert_eq!(outside.read("model.pkl"), "1\n");
}

#[test]
fn a_foreign_run_gets_neither_outside_secrets_nor_the_whole_project() {
    let outside = TestProject::new();
    outside.write(".env", "KEY=private");
    let project = TestProject::with("steps: {a: {secrets: [KEY], command: echo done}}");
    let file = outside.path(".env").display().to_string();
    project.write(
        "config.yaml",
        &format!("secrets: {{type: dotenv, location: {file}}}"),
    );
    dagmar(&project, "run -c config.yaml --run-id r", 0);

    let other = imported(&project, "r");
    let report = other.dagmar(&["reproduce", "r"]);
    assert_report(&report, NOT_VERIFIED, &["would read secrets from your"]);
    dagmar(&other, "reproduce r --input data=.", 2);
}

#[test]
fn a_foreign_retry_writes_neither_to_the_project_nor_to_its_recorded_store() {
    let outside = TestProject::new();
    let pipeline = "steps: {a: {command: echo theirs > out}}";
    let project = TestProject::with(pipeline);
    let database = outside.path("runs.db");
    let url = format!("sqlite:{}", database.display());
    project.write(
        "config.yaml",
        &format!("run_log_store: {{type: database, url: '{url}'}}"),
    );
    dagmar(&project, "run -c config.yaml --run-id r", 0);
    outside.remove("runs.db");

    let other = imported(&project, "r");
    other.write("pipeline.yaml", pipeline);
    other.write("out", "mine");
    dagmar(&other, "retry r --step a", 0);
    assert_eq!(other.read("out"), "mine");
    assert!(!database.exists());
}

#[test]
fn the_working_tree_does_not_replace_a_missing_snapshot() {
    let project = TestProject::with("steps: {a: {command: exit 1}}");
    let mut run = project.command(&["run", "--run-id", "r"]);
    run.env("DAGMAR_SNAPSHOT_MAX_FILES", "0").output().unwrap();
    for refused in [
        imported(&project, "r").dagmar(&["retry", "r"]),
        project.dagmar(&["retry", "r", "--original"]),
    ] {
        assert!(
            refused.err.contains("r has no code snapshot"),
            "{refused:?}"
        );
    }
}

#[test]
fn the_record_of_a_reproduction_is_not_garbage() {
    let project = TestProject::with("steps: {a: {command: echo 1}}");
    dagmar(&project, "run --run-id r", 0);
    dagmar(&project, "reproduce r", 0);
    let blobs = project.list(".dagmar/catalog");
    dagmar(&project, "catalog gc --older-than 0s", 0);
    assert_eq!(project.list(".dagmar/catalog"), blobs);
}
