//! Inputs that a record lacks: a reproduction runs without them, or with those of the user.

use std::fs;

use crate::support::project::TestProject;
use crate::support::reproduce::{DIFFERENT, NOT_VERIFIED, SAME, assert_report, dagmar, imported};

fn traced(command: &str) -> TestProject {
    TestProject::with(&format!(
        "steps: {{a: {{trace: true, command: '{command}'}}}}"
    ))
}

#[test]
fn a_missing_input_that_does_not_matter_is_only_named() {
    let project = traced("cat conf/* > /dev/null; echo done");
    fs::create_dir(project.path("conf")).unwrap();
    project.write("conf/base.yml", "");
    project.write("conf/credentials.yml", "private");
    dagmar(&project, "run --run-id r", 0);
    let report = imported(&project, "r").dagmar(&["reproduce", "r"]);
    assert_report(&report, SAME, &["note: ran without conf/credentials.yml"]);
}

#[test]
fn a_foreign_run_gets_only_the_files_that_the_user_supplies() {
    let outside = TestProject::new();
    outside.write("data", "private");
    for path in ["profiles.yml", "link", &outside.sibling_path("data")] {
        let project = traced(&format!("cat {path}"));
        project.write("profiles.yml", "private");
        std::os::unix::fs::symlink(outside.path("data"), project.path("link")).unwrap();
        dagmar(&project, "run --run-id r", 0);

        let other = imported(&project, "r");
        other.write("profiles.yml", "private");
        other.write("link", "private");
        dagmar(&other, "reproduce r --run-id s", NOT_VERIFIED);
        assert!(!dagmar(&other, "logs s/a", 0).out.contains("private"));
        let report = other.dagmar(&["reproduce", "r", "--input", path]);
        assert_report(&report, SAME, &[path.trim_start_matches("../")]);
    }
}

#[test]
fn a_foreign_run_gets_secrets_only_from_a_supplied_file() {
    for flag in ["--trace", "--isolated"] {
        let project = TestProject::with("steps: {a: {secrets: [KEY], command: 'echo ${#KEY}'}}");
        project.write("config.yaml", "secrets: {type: dotenv}");
        project.write(".env", "KEY=private");
        dagmar(
            &project,
            &format!("run --config config.yaml --run-id r {flag}"),
            0,
        );
        let other = imported(&project, "r");
        other.write(".env", "KEY=private");
        dagmar(&other, "reproduce r", NOT_VERIFIED);
        dagmar(&other, "reproduce r --input .env", SAME);
    }
}

#[test]
fn a_missing_input_explains_neither_an_equal_failure_nor_another_step() {
    let project = TestProject::with(
        "steps: {a: {command: 'echo $DAGMAR_RUN'}, b: {needs: [a], command: 'cat .env; exit 1'}}",
    );
    project.write(".env", "");
    dagmar(&project, "run --trace --run-id r", 1);
    project.remove(".env");
    dagmar(&project, "reproduce r", DIFFERENT);
    dagmar(&project, "reproduce r --ignore stdout", NOT_VERIFIED);
}

#[test]
fn a_supplied_result_of_the_original_proves_nothing() {
    let project = TestProject::with(
        "steps: {a: {command: '[ -e out ] || echo $DAGMAR_RUN > out', catalog: {put: [out]}}}",
    );
    dagmar(&project, "run --run-id r", 0);
    dagmar(&project, "reproduce r --input out", NOT_VERIFIED);
    dagmar(&project, "reproduce r --input .", 2);
    dagmar(&project, "reproduce r --input absent", 2);
}

#[test]
fn the_earlier_content_of_an_updated_file_can_be_supplied() {
    let project = traced("echo 2 >> table");
    project.write(".gitignore", "table");
    project.write("table", "1");
    dagmar(&project, "run --run-id r", 0);
    assert_report(
        &project.dagmar(&["reproduce", "r"]),
        NOT_VERIFIED,
        &["ran without table"],
    );
    project.write("backup", "1");
    dagmar(&project, "reproduce r --input table=backup", SAME);
    assert_eq!(
        [project.read("table"), project.read("backup")],
        ["12\n", "1"]
    );
}

#[test]
fn an_untraced_step_that_finds_nothing_to_do_is_not_the_same() {
    let project = TestProject::with("steps: {a: {command: 'cp *.csv out || true'}}");
    project.write(".gitignore", "*.csv");
    project.write("a.csv", "1");
    dagmar(&project, "run --run-id r", 0);
    dagmar(&imported(&project, "r"), "reproduce r", NOT_VERIFIED);
}

#[test]
fn an_output_directory_is_recreated_and_an_ignored_log_is_not_missed() {
    let project = traced("echo 1 >> out/log; cp data out/model");
    fs::create_dir(project.path("out")).unwrap();
    project.write(".gitignore", "out");
    project.write("out/log", "earlier");
    project.write("data", "1");
    dagmar(&project, "run --run-id r", 0);
    let report = project.dagmar(&["reproduce", "r", "--ignore", "out/log"]);
    assert_report(&report, SAME, &["1 output not compared"]);

    project.write("data", "2");
    dagmar(
        &project,
        "reproduce r --ignore out/log --input data",
        DIFFERENT,
    );
}

#[test]
fn a_retry_or_shell_of_a_foreign_run_reads_no_secrets_from_the_users_files() {
    let project = TestProject::with("steps: {a: {secrets: [KEY], command: 'exit 1'}}");
    project.write("config.yaml", "secrets: {type: dotenv}");
    project.write(".env", "KEY=theirs");
    dagmar(
        &project,
        "run --config config.yaml --run-id r --isolated",
        1,
    );
    let other = imported(&project, "r");
    other.write(".env", "KEY=private");
    let output = other.dagmar(&["retry", "r", "--original"]);
    assert!(output.err.contains("secrets from your .env"), "{output:?}");
    for command in [&["shell", "r/a"][..], &["shell", "r/a", "--in-place"]] {
        let output = other.dagmar(command);
        assert!(output.err.contains("secrets from your .env"), "{output:?}");
    }
    dagmar(&other, "shell r/a --allow-secret-files", 0);
}

#[test]
fn a_step_that_finds_the_checkout_among_its_parents_is_not_the_same() {
    for (flag, verdict) in [("", NOT_VERIFIED), ("--trace", DIFFERENT)] {
        let project = TestProject::with("steps: {a: {command: sh train.sh}}");
        project.write(
            "train.sh",
            "until [ -d root ]; do cd ..; done
             [ -d out ] || { mkdir out; echo $DAGMAR_RUN > out/model; }
             echo done",
        );
        project.write(".gitignore", "root");
        fs::create_dir(project.path("root")).unwrap();
        dagmar(&project, &format!("run --run-id r {flag}"), 0);
        dagmar(&project, "reproduce r", verdict);
    }
}

#[test]
fn writes_to_the_project_of_the_original_are_reported_even_if_ignored() {
    let project = traced("sh log.sh; echo done");
    let runs = project.path("runs");
    fs::create_dir(&runs).unwrap();
    project.write(
        "log.sh",
        &format!("echo 1 > {}/$DAGMAR_RUN", runs.display()),
    );
    dagmar(&project, "run --run-id r", 0);

    let other = imported(&project, "r");
    let advice = dagmar(&other, "reproduce r", DIFFERENT).err;
    assert!(advice.contains("add: --ignore names:runs\n"), "{advice}");
    dagmar(&other, "reproduce r --ignore names:runs", SAME);
    assert_report(
        &other.dagmar(&["reproduce", "r", "--ignore", "runs"]),
        SAME,
        &[
            "changed the original's project",
            "compared only stdout of a",
        ],
    );
}

#[test]
fn ignoring_every_result_verifies_nothing() {
    let project = traced("echo $DAGMAR_RUN > database");
    dagmar(&project, "run --run-id r", 0);
    dagmar(&project, "reproduce r --ignore database", NOT_VERIFIED);
}

#[test]
fn an_export_names_each_omission_once_and_only_if_it_matters() {
    let project = TestProject::with(
        "steps: {a: {cache: true, command: 'cat .env .dagmar/.gitignore >> log'}}",
    );
    project.write(".env", "KEY=private");
    project.write(".gitignore", "log");
    project.write("log", "earlier");
    dagmar(&project, "run --run-id r", 0);
    let warning = dagmar(&project, "export r", 0).err;
    assert_eq!(warning.matches(".env").count(), 1, "{warning}");
    assert!(
        !warning.contains(".gitignore") && !warning.contains("changed"),
        "{warning}"
    );
}
