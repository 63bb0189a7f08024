//! Files that match the `put` of a cached step: inputs are never restored, and no edit is lost.

use std::fs::{self, File};

use crate::support::cache::{TOKEN, executes};
use crate::support::project::{TestProject, wait_until};

const SORT: &str = "sort data/raw.csv > data/clean.csv";
const PATTERN: &str = "put: ['data/*.csv']";

/// A project with one cached step and `data/raw.csv`.
fn cached_project(command: &str, catalog: &str) -> TestProject {
    let step = format!("cache: true, command: '{TOKEN}; {command}', catalog: {{{catalog}}}");
    let project = TestProject::with(&format!("steps: {{s: {{{step}}}}}"));
    fs::create_dir(project.path("data")).expect("the project can be written");
    project.write("data/raw.csv", "b\na\n");
    project
}

#[test]
fn an_edited_input_is_a_miss_and_stays() {
    for catalog in [PATTERN, "put: [data]", "put: [data], store_copy: false"] {
        let project = cached_project(SORT, catalog);
        let mut executes = executes(&project);
        assert!(executes(&[]) && !executes(&[]), "{catalog}");

        let raw = project.path("data/raw.csv");
        let modified = fs::metadata(&raw)
            .and_then(|metadata| metadata.modified())
            .expect("it has a time");
        project.write("data/raw.csv", "d\nc\n");
        File::open(&raw)
            .and_then(|file| file.set_modified(modified))
            .expect("it is ours");
        assert_eq!(
            project.dagmar(&["run", "--dry-run"]).out,
            "s  runs: file data/raw.csv changed\n"
        );
        assert!(executes(&[]), "{catalog}");
        assert_eq!(
            project.read("data/raw.csv") + &project.read("data/clean.csv"),
            "d\nc\nc\nd\n"
        );
    }
}

#[test]
fn the_earlier_content_of_an_input_finds_the_earlier_result() {
    let project = cached_project(SORT, PATTERN);
    let mut executes = executes(&project);
    assert!(executes(&[]));
    project.write("data/raw.csv", "c\n");
    assert!(executes(&[]));
    project.write("data/raw.csv", "b\na\n");
    assert!(!executes(&[]));
    assert_eq!(
        project.read("data/raw.csv") + &project.read("data/clean.csv"),
        "b\na\na\nb\n"
    );
}

#[test]
fn a_file_that_is_put_counts_although_the_step_never_opens_it() {
    let project = cached_project(SORT, PATTERN);
    let mut executes = executes(&project);
    assert!(executes(&[]));
    project.write("data/notes.txt", "");
    assert!(!executes(&[]), "it does not match");
    project.write("data/more.csv", "c\n");
    assert!(executes(&[]) && !executes(&[]));
    project.write("data/more.csv", "d\n");
    assert!(executes(&[]));
}

#[test]
fn an_input_that_is_edited_while_the_step_runs_is_a_miss() {
    let project = cached_project(&format!("{SORT}; sh wait"), PATTERN);
    project.write("wait", "touch sorted; until [ -e go ]; do sleep 0.01; done");
    let first = project.start(&["run"]);
    wait_until("the step has read its input", || {
        project.path("sorted").exists().then_some(())
    });
    project.write("data/raw.csv", "d\nc\n");
    project.write("go", "");
    assert_eq!(first.wait().code, Some(0));
    assert_eq!(project.dagmar(&["run"]).code, Some(0));
    assert_eq!(project.read("data/clean.csv"), "c\nd\n");
}

#[test]
fn an_edited_output_makes_the_step_run() {
    let project = cached_project("echo 1 > data/a.csv; echo 2 > data/z.csv", PATTERN);
    // Keeps the edit out of the run's snapshot.
    project.write("data/.gitignore", "*\n");
    let mut executes = executes(&project);
    assert!(executes(&[]));

    project.remove("data/a.csv");
    assert!(!executes(&[]) && project.read("data/a.csv") == "1\n");
    project.write("data/z.csv", "mine\n");
    let plan = project.dagmar(&["run", "--dry-run"]).out;
    assert!(plan.starts_with("s  unknown: "), "{plan}");
    assert!(executes(&[]));

    let why = project.dagmar(&["why", "--cache", "r3/s"]).out;
    assert!(
        why.contains("restoring data/z.csv would lose content"),
        "{why}"
    );
}

#[test]
fn an_output_without_a_copy_is_not_restored() {
    let project = cached_project(SORT, "put: [data/clean.csv], store_copy: false");
    let mut executes = executes(&project);
    assert!(executes(&[]) && !executes(&[]));
    project.remove("data/clean.csv");
    assert!(executes(&[]));
}

#[test]
fn a_step_that_rewrites_its_input_never_gets_the_result_of_another_content() {
    let project = cached_project("sort -o data/raw.csv data/raw.csv", PATTERN);
    let mut executes = executes(&project);
    for (edit, sorted) in [
        ("b\na\n", "a\nb\n"),
        ("d\nc\n", "c\nd\n"),
        ("b\na\n", "a\nb\n"),
    ] {
        project.write("data/raw.csv", edit);
        assert!(executes(&[]), "{edit}");
        assert_eq!(project.read("data/raw.csv"), sorted);
    }
}
